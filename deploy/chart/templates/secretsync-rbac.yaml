{{- if and (or .Values.members.enabled .Values.controller.enabled) .Values.secretSync }}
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
{{- if ne (toString .Values.guard) "false" }}
---
# RBAC cannot narrow the members' right to write Secrets, which would let them make a bootstrap token or replace anybody's key.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-secretsyncs
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [secrets]}
  matchConditions:
    - name: a-member
      expression: request.userInfo.username == 'system:serviceaccount:{{ include "countersign.namespace" . }}:countersign{{ if not .Values.members.enabled }}-controller{{ end }}'
  validations:
    - expression: >-
        object.type in ['Opaque', 'kubernetes.io/dockerconfigjson', 'kubernetes.io/tls']
        && object.metadata.?ownerReferences.orValue([]).exists(o, o.kind == 'SecretSync')
        && (oldObject == null || oldObject.metadata.?ownerReferences.orValue([]).exists(o, o.kind == 'SecretSync'))
      message: Countersign is allowed to write only the Opaque, registry and TLS Secrets that a SecretSync owns
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-secretsyncs
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  policyName: countersign-secretsyncs
  validationActions: [Deny]
{{- end }}
{{- end }}
