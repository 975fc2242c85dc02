{{/* Deleting the namespace deletes the members' claims, and with them the CA. Helm does not own the namespace and cannot label it,
so this policy names it. The policy goes with the release, because the namespace may be shared with others who must be able to delete it.
A parent chart that has the namespace among its own objects deletes it before this policy, so that namespace is exempt, unless Helm keeps it. */}}
{{- if and (ne (toString .Values.guard) "false") .Values.members.enabled }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-namespace
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [namespaces], resourceNames: [{{ include "countersign.namespace" . | quote }}]}
  validations:
    - expression: >-
        oldObject.metadata.?annotations[?'meta.helm.sh/release-name'].orValue('') == {{ .Release.Name | quote }} &&
        oldObject.metadata.?annotations[?'helm.sh/resource-policy'].orValue('') != 'keep'
      reason: Forbidden
      message: >-
        deleting this namespace and its volumes would permanently destroy the Countersign CA. To delete it anyway, first uninstall
        Countersign, with "countersign uninstall kube" if you installed it that way. With Helm, run: helm uninstall {{ .Release.Name }} -n {{ .Release.Namespace }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-namespace
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  policyName: countersign-namespace
  validationActions: [Deny]
{{- end }}
