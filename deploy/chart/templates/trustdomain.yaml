{{/* A second installation into the same namespace looks like an upgrade, so once.yaml lets it through. With another trust
domain it would stop the members and agents that run. This policy compares the label that every object carries. */}}
{{- if and (ne (toString .Values.guard) "false") .Values.members.enabled }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-trust-domain
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    objectSelector:
      matchExpressions: [{key: countersign.io/trust-domain-hash, operator: Exists}]
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [configmaps, serviceaccounts, services]}
      - apiGroups: [apps, networking.k8s.io, policy, rbac.authorization.k8s.io, storage.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: ["*"]
  variables:
    - {name: before, expression: "oldObject.metadata.?labels[?'countersign.io/trust-domain-hash'].orValue('')"}
    - {name: after, expression: "object.metadata.?labels[?'countersign.io/trust-domain-hash'].orValue('')"}
  validations:
    - expression: variables.before == '' || variables.after == '' || variables.before == variables.after
      reason: Forbidden
      message: >-
        this object belongs to an installation with another trust domain, which the change would break. Correct trustDomain, or
        uninstall first. If the installed trust domain is the wrong one, turn this check off: kubectl delete validatingadmissionpolicybinding countersign-trust-domain
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-trust-domain
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  policyName: countersign-trust-domain
  validationActions: [Deny]
{{- end }}
