{{- if or (and .Values.members.enabled .Values.resources) .Values.controller.enabled }}
# Whoever may edit a namespace's workloads may say who calls them. Only the controller writes the status.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-intentions-edit
  labels:
    app.kubernetes.io/name: countersign
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  - apiGroups: [countersign.io]
    resources: [intentions]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-intentions-view
  labels:
    app.kubernetes.io/name: countersign
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- include "countersign.labels" . | nindent 4 }}
rules:
  - apiGroups: [countersign.io]
    resources: [intentions]
    verbs: [get, list, watch]
{{- end }}
