{{/* For an API server that cannot reach pods' addresses. These pods do nothing else, so no port of a member opens on a node. */}}
{{- if include "countersign.webhook.onHost" . }}
{{- $part := .Values.mesh.webhook }}
{{- $pod := dict "root" . "part" $part "app" "countersign-webhook" "apart" "required" }}
{{- $port := include "countersign.webhook.port" . }}
{{- if eq $port "10250" }}
{{- fail "mesh.webhook.hostNetwork needs another mesh.webhook.port, such as 10260, because the kubelet uses port 10250 on each node" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign-webhook
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-webhook
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  {{- include "countersign.webhook.rights" . | nindent 2 }}
  {{- if (.Values.mesh).enabled }}
  # A namespace's annotation for the resources of its proxies.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [list, watch]
  {{- end }}
  {{- include "countersign.constraints" (dict "root" . "name" "hostnetwork-v2") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-webhook
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-webhook
subjects:
  - {kind: ServiceAccount, name: countersign-webhook, namespace: {{ include "countersign.namespace" . }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: countersign-webhook
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" . | nindent 4 }}
  {{- include "countersign.workload" $pod }}
  replicas: {{ $part.replicas | default 2 }}
  selector:
    matchLabels: {app.kubernetes.io/name: countersign-webhook}
  # A new pod may need the node and the port of an old one.
  strategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 1}
  template:
    metadata:
      labels: {{- include "countersign.pod.labels" $pod | nindent 8 }}
      {{- with $part.annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: countersign-webhook
      automountServiceAccountToken: true
      enableServiceLinks: false
      hostNetwork: true
      {{- with $part.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      securityContext: {{- include "countersign.pod.anyUser" . | nindent 8 }}
      {{- include "countersign.pod" $pod | nindent 6 }}
      containers:
        - name: countersign-webhook
          image: {{ and .Values.controller.enabled .Values.controller.image | default (include "countersign.members.image" .) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - controller
            - webhook
            - --namespace={{ include "countersign.namespace" . }}
            - --log-format={{ .Values.logFormat }}
            - {{ printf "--mesh=%s" (include "countersign.webhook.settings" .) | quote }}
          ports:
            - {name: webhook, containerPort: {{ $port }}, hostPort: {{ $port }}}
          {{- include "countersign.webhook.probe" . | nindent 10 }}
          resources: {{- toYaml ($part.resources | default (fromYaml "{requests: {cpu: 20m, memory: 64Mi}, limits: {memory: 512Mi}}")) | nindent 12 }}
          securityContext: {{- include "countersign.restricted" . | nindent 12 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: countersign-webhook
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: countersign-webhook}
{{- end }}
