{{- if and .Values.members.enabled .Values.secretSync }}
# Whoever may edit a namespace's workloads can already run a pod as any of its service accounts. Only the members write the status.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-secretsyncs-edit
  labels:
    app.kubernetes.io/name: countersign
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  - apiGroups: [countersign.io]
    resources: [secretsyncs]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
{{- end }}
