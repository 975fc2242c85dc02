{{- if .Values.controller.enabled }}
{{- $pod := dict "root" . "part" .Values.controller "app" "countersign-controller" "apart" "preferred" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign-controller
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-controller
    {{- include "countersign.labels" . | nindent 4 }}
  {{- with .Values.controller.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-controller
  labels:
    app.kubernetes.io/name: countersign-controller
    {{- include "countersign.labels" . | nindent 4 }}
  annotations:
    countersign.io/namespace: {{ include "countersign.namespace" . }}
rules:
  # Following resources: a finalizer keeps one until what it made is gone, and its status and events say what came of it.
  - apiGroups: [countersign.io]
    resources: [workloadidentities, federatedtrustdomains, kubeclusters, intentions]
    verbs: [get, list, watch, patch]
  - apiGroups: [countersign.io]
    resources: [workloadidentities/status, federatedtrustdomains/status, kubeclusters/status, intentions/status]
    verbs: [patch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  # Bringing the definitions of the resources up to this release, where they are older.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [workloadidentities.countersign.io, federatedtrustdomains.countersign.io, kubeclusters.countersign.io, intentions.countersign.io]
    verbs: [get, patch]
  # Counting the pods that match (metadata only).
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [list, watch]
  # Whether a DNS name is that of a service in another namespace (metadata only).
  - apiGroups: [""]
    resources: [services]
    verbs: [get]
  # Whether this is the cluster that the members know by its name: the issuer and the keys of tokens.
  - nonResourceURLs: [/.well-known/openid-configuration, /openid/v1/jwks]
    verbs: [get]
  {{- if and .Values.secretSync (not .Values.members.enabled) }}
  {{- include "countersign.secretSync.rights" . | nindent 2 }}
  {{- end }}
  {{- if (.Values.spire).enabled }}
  {{- include "countersign.spire.rights" . | nindent 2 }}
  {{- end }}
  {{- if include "countersign.webhook.on" . }}
  # The mesh's webhook: publishing the certificate, and what a pod's proxy must fit.
  {{- include "countersign.webhook.rights" . | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-controller
  labels:
    app.kubernetes.io/name: countersign-controller
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-controller
subjects:
  - {kind: ServiceAccount, name: countersign-controller, namespace: {{ include "countersign.namespace" . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: countersign-controller
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-controller
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  # One of the replicas works at a time: creating cannot be restricted to a name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [countersign-controller]
    verbs: [get, update]
  {{- include "countersign.constraints" (dict "root" . "name" "nonroot-v2") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: countersign-controller
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-controller
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: countersign-controller
subjects:
  - {kind: ServiceAccount, name: countersign-controller, namespace: {{ include "countersign.namespace" . }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: countersign-controller
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-controller
    {{- include "countersign.labels" . | nindent 4 }}
  {{- include "countersign.workload" $pod }}
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: countersign-controller}
  template:
    metadata:
      labels: {{- include "countersign.pod.labels" $pod | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: countersign-controller
        {{- with .Values.controller.annotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: countersign-controller
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: {{ .Values.controller.priorityClassName | quote }}
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      {{- include "countersign.pod" $pod | nindent 6 }}
      containers:
        - name: countersign-controller
          image: {{ .Values.controller.image | default (include "countersign.members.image" .) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - controller
            - run
            - --cluster={{ .Values.cluster }}
            - --leader-election={{ include "countersign.namespace" . }}
            - --log-format={{ .Values.logFormat }}
            {{- range .Values.subjects }}
            - {{ printf "--subjects=%s" . | quote }}
            {{- end }}
            {{- if and .Values.secretSync (not .Values.members.enabled) }}
            - --secret-sync
            {{- end }}
            {{- with .Values.controller.spiffeID }}
            - --as={{ . }}
            {{- end }}
            {{- if (.Values.spire).enabled }}
            - {{ printf "--spire=%s" (include "countersign.spire.settings" .) | quote }}
            {{- end }}
            {{- if include "countersign.webhook.on" . }}
            - {{ printf "--mesh=%s" (include "countersign.webhook.settings" .) | quote }}
          ports:
            - {name: webhook, containerPort: {{ include "countersign.webhook.port" . }}}
          {{- include "countersign.webhook.probe" . | nindent 10 }}
            {{- end }}
          env:
            - {name: COUNTERSIGN_MEMBER, value: {{ .Values.controller.members | default .Values.agent.servers | join "," | quote }}}
            # Who it is towards them: by its own token, from the agent of its node.
            - {name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///run/countersign/agent.sock"}
            {{- with .Values.controller.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources: {{- toYaml .Values.controller.resources | nindent 12 }}
          securityContext: {{- include "countersign.restricted" . | nindent 12 }}
          volumeMounts:
            - {name: identity, mountPath: /run/countersign, readOnly: true}
            {{- with .Values.controller.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: identity
          csi: {driver: csi.countersign.io, readOnly: true}
        {{- with .Values.controller.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
