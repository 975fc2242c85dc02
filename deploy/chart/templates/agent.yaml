{{- if .Values.agent.enabled }}
{{- $csi := .Values.agent.csi }}
{{- /* No agent can start on a node of Fargate or of a virtual kubelet, and a pod that waits there would stall every rollout. */}}
{{- $real := list (dict "key" "eks.amazonaws.com/compute-type" "operator" "NotIn" "values" (list "fargate")) (dict "key" "type" "operator" "NotIn" "values" (list "virtual-kubelet")) }}
{{- $pod := dict "root" . "part" .Values.agent "app" "countersign-agent" "nodes" $real }}
{{- $spireFolders := include "countersign.spire.folders" . | splitList " " | compact }}
# No rights at the API server: the agent shows its token to members, and to nobody else.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign-agent
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-agent
    {{- include "countersign.labels" . | nindent 4 }}
  {{- with .Values.agent.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-agent
  labels:
    app.kubernetes.io/name: countersign-agent
    {{- include "countersign.labels" . | nindent 4 }}
  annotations:
    countersign.io/namespace: {{ include "countersign.namespace" . }}
{{- with include "countersign.constraints" (dict "root" . "name" "privileged") }}
rules:
  {{- . }}
{{- else }}
rules: []
{{- end }}
---
# It gives no right at the API server. Its subject says which namespace has the agents of this cluster, for once.yaml.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-agent
  labels:
    app.kubernetes.io/name: countersign-agent
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-agent
subjects:
  - {kind: ServiceAccount, name: countersign-agent, namespace: {{ include "countersign.namespace" . }}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: countersign-agent
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-agent
    {{- include "countersign.labels" . | nindent 4 }}
  {{- include "countersign.workload" $pod }}
  selector:
    matchLabels: {app.kubernetes.io/name: countersign-agent}
  updateStrategy:
    type: RollingUpdate
    # Never two agents on one node: they would fight for the socket. Streams of pods break for the moment in between, their SVIDs last.
    rollingUpdate: {maxUnavailable: {{ .Values.agent.maxUnavailable }}, maxSurge: 0}
  template:
    metadata:
      labels: {{- include "countersign.pod.labels" $pod | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: countersign-agent
        checksum/config: {{ include "countersign.agent.yaml" . | sha256sum }}
        {{- with .Values.agent.annotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: countersign-agent
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostPID: {{ .Values.agent.hostPID }}
      priorityClassName: {{ .Values.agent.priorityClassName | quote }}
      terminationGracePeriodSeconds: 30
      {{- include "countersign.pod" $pod | nindent 6 }}
      containers:
        - name: countersign-agent
          image: {{ include "countersign.agent.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [run, -c, /etc/countersign/agent.yaml]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            {{- with .Values.agent.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: health, containerPort: 8081}
          startupProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: health}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{- toYaml .Values.agent.resources | nindent 12 }}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            {{- if $csi.enabled }}
            # A mount that the agent makes reaches the pods' folders on the host by Bidirectional propagation, which Kubernetes allows
            # to privileged containers only.
            privileged: true
            {{- else }}
            allowPrivilegeEscalation: false
            # Looking into other users' processes: /proc/PID/root, and the token in it.
            capabilities: {drop: [ALL], add: [SYS_PTRACE, DAC_READ_SEARCH]}
            seccompProfile: {type: RuntimeDefault}
            {{- end }}
          volumeMounts:
            - {name: config, mountPath: /etc/countersign, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/countersign.io, readOnly: true}
            - {name: run, mountPath: /run/countersign}
            - {name: run-private, mountPath: /run/countersign-agent}
            {{- if $csi.enabled }}
            - {name: plugin, mountPath: {{ $csi.kubeletDir }}/plugins/csi.countersign.io}
            - {name: registration, mountPath: {{ $csi.kubeletDir }}/plugins_registry}
            - {name: pods, mountPath: {{ $csi.kubeletDir }}/pods, mountPropagation: Bidirectional}
            {{- end }}
            {{- range $i, $folder := $spireFolders }}
            - {name: spire-{{ $i }}, mountPath: {{ $folder }}}
            {{- end }}
            {{- if include "countersign.traces.sources" . }}
            - {name: traces, mountPath: /etc/countersign-traces, readOnly: true}
            {{- end }}
            {{- with .Values.agent.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: countersign-agent}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: {{ .Values.audience | quote }}, expirationSeconds: 600}
              {{- if not .Values.agent.caPin }}
              # Made by the members once there is an authority. Until then the kubelet holds this pod back.
              - configMap: {name: countersign-bundle}
              {{- end }}
        # The node's socket. Other pods may mount this directory.
        - name: run
          hostPath: {path: /run/countersign, type: DirectoryOrCreate}
        # On the host's tmpfs: the keys that must outlive a restart of the agent, and pods' volumes.
        - name: run-private
          hostPath: {path: /run/countersign-agent, type: DirectoryOrCreate}
        {{- if $csi.enabled }}
        - name: plugin
          hostPath: {path: {{ $csi.kubeletDir }}/plugins/csi.countersign.io, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ $csi.kubeletDir }}/plugins_registry, type: Directory}
        - name: pods
          hostPath: {path: {{ $csi.kubeletDir }}/pods, type: Directory}
        {{- end }}
        {{- range $i, $folder := $spireFolders }}
        - name: spire-{{ $i }}
          hostPath: {path: {{ $folder }}, type: DirectoryOrCreate}
        {{- end }}
        {{- with include "countersign.traces.sources" . }}
        - name: traces
          projected:
            defaultMode: 0440
            sources: {{- trim . | nindent 14 }}
        {{- end }}
        {{- with .Values.agent.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
