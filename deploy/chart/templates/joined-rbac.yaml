{{- if .Values.joined }}
{{- if .Values.members.enabled }}
{{- fail "joined is only for a Kubernetes cluster that uses members in another cluster. Set members.enabled=false" }}
{{- end }}
# For members elsewhere. No pod has this account. Deleting it ends all of its tokens.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign-joined
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-joined
    {{- include "countersign.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
{{- $agent := dict }}
{{- if .Values.agent.enabled }}
{{- $agent = include "countersign.agent.yaml" . | fromYaml }}
{{- end }}
# What the members need to know of this installation, to renew their token and for countersign check.
apiVersion: v1
kind: ConfigMap
metadata:
  name: countersign-joined
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-joined
    {{- include "countersign.labels" . | nindent 4 }}
data:
  tokenSeconds: {{ .Values.joinedTokenSeconds | default 1209600 | int64 | quote }}
  agents: {{ .Values.agent.enabled | quote }}
  caPin: {{ $agent.ca_pin | default "" | quote }}
  servers: {{ $agent.servers | default list | join ", " | quote }}
  mesh: {{ not (empty (.Values.mesh).enabled) | quote }}
  webhook: {{ not (empty (include "countersign.webhook.server" .)) | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-joined
  labels:
    app.kubernetes.io/name: countersign-joined
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  # Whether a token's service account is still there.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  # Whether a pod is still there; its labels, its namespace's labels, and its owner.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [get, list, watch]
  # Whether a running pod's service account was recreated.
  - apiGroups: [""]
    resources: [serviceaccounts]
    verbs: [get]
  # The issuer and the keys of tokens.
  - nonResourceURLs: [/.well-known/openid-configuration, /openid/v1/jwks]
    verbs: [get]
  {{- if or (.Values.mesh).enabled ((.Values.mesh).gateway).enabled }}
  # The mesh: which pods an address stands for.
  - apiGroups: [""]
    resources: [services]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  # Which Services the API server calls, for mesh status.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    verbs: [list]
  - apiGroups: [apiregistration.k8s.io]
    resources: [apiservices]
    verbs: [list]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [list]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-joined
  labels:
    app.kubernetes.io/name: countersign-joined
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-joined
subjects:
  - {kind: ServiceAccount, name: countersign-joined, namespace: {{ include "countersign.namespace" . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: countersign-joined
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-joined
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  # Renewing its own token.
  - apiGroups: [""]
    resources: [serviceaccounts/token]
    resourceNames: [countersign-joined]
    verbs: [create]
  # What is installed, and how many nodes should run an agent.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [countersign-joined]
    verbs: [get]
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [countersign-agent]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: countersign-joined
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-joined
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: countersign-joined
subjects:
  - {kind: ServiceAccount, name: countersign-joined, namespace: {{ include "countersign.namespace" . }}}
{{- end }}
