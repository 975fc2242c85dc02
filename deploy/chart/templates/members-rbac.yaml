{{- if .Values.members.enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
  {{- with .Values.members.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-members
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
  annotations:
    countersign.io/namespace: {{ include "countersign.namespace" . }}
rules:
  # Whose token is it?
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  # Is its pod still there; its labels, its namespace's labels, and its owner, for entries that name them (metadata only).
  - apiGroups: [""]
    resources: [pods, namespaces]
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
  {{- if ne (include "countersign.trustBundle" .) "off" }}
  # Publishing the trust domain's bundle, as signer countersign.io/* and as no other.
  - apiGroups: [certificates.k8s.io]
    resources: [clustertrustbundles]
    verbs: [create, get, list, watch, update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: ["countersign.io/*"]
    verbs: [attest]
  {{- end }}
  {{- if .Values.bundle.namespaces }}
  # Publishing it in namespaces: creating cannot be restricted to a name.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [countersign-bundle]
    verbs: [get, list, watch, update, delete]
  {{- end }}
  {{- if .Values.resources }}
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
  # Whether a DNS name is that of a service in another namespace (metadata only).
  - apiGroups: [""]
    resources: [services]
    verbs: [get]
  {{- end }}
  {{- if (.Values.spire).enabled }}
  {{- include "countersign.spire.rights" . | nindent 2 }}
  {{- end }}
  {{- if .Values.secretSync }}
  {{- include "countersign.secretSync.rights" . | nindent 2 }}
  {{- end }}
  {{- if .Values.podCertificates }}
  # Answering the kubelets' requests for one signer, and telling a pod why it waits. Members cannot create a request.
  - apiGroups: [certificates.k8s.io]
    resources: [podcertificaterequests]
    verbs: [list, watch]
  - apiGroups: [certificates.k8s.io]
    resources: [podcertificaterequests/status]
    verbs: [update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [countersign.io/svid]
    verbs: [sign]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  {{- end }}
  {{- if (.Values.mesh).enabled }}
  # The mesh: which pods an address stands for.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, watch]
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
  {{- if include "countersign.webhook.on" . }}
  # The webhook: publishing the certificate, and what a pod's proxy must fit.
  {{- include "countersign.webhook.rights" . | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-members
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-members
subjects:
  - {kind: ServiceAccount, name: countersign, namespace: {{ include "countersign.namespace" . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: countersign-members
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  # Publishing the bundle here: creating cannot be restricted to a name.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [countersign-bundle]
    verbs: [get, list, watch, update]
  # Whether a member that ends is to leave the cluster. Without a name: kustomize would take that for the ConfigMap's.
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get]
  {{- include "countersign.constraints" (dict "root" . "name" "nonroot-v2") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: countersign-members
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: countersign-members
subjects:
  - {kind: ServiceAccount, name: countersign, namespace: {{ include "countersign.namespace" . }}}
{{- end }}
