{{/* An edit of a WorkloadIdentity takes effect at once, and what the members refuse of it leaves pods without any ID of it. So what would take from pods the ID that
they have is refused here, unless it says that it may. What cannot be told is let through. */}}
{{- if and (ne (toString .Values.guard) "false") (or (and .Values.members.enabled .Values.resources) .Values.controller.enabled) }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-edits
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - {apiGroups: [countersign.io], apiVersions: [v1alpha1], operations: [UPDATE], resources: [workloadidentities]}
  matchConditions:
    - name: pods-have-it
      expression: oldObject.?status.?podsMatched.orValue(0) > 0
  variables:
    - name: id
      expression: oldObject.spec.spiffeIDTemplate
    - name: may
      expression: object.metadata.?annotations[?'countersign.io/may-lose'].orValue('') == variables.id
    - name: how
      expression: >-
        ' To allow this change anyway, first run: kubectl annotate --overwrite workloadidentity ' + object.metadata.name + " countersign.io/may-lose='" + variables.id + "'"
    - name: pinned
      expression: >-
        object.spec.?namespaceSelector.?matchLabels[?'kubernetes.io/metadata.name'].hasValue()
        || object.spec.?namespaceSelector.?matchExpressions.orValue([]).exists(e, e.key == 'kubernetes.io/metadata.name')
  validations:
    - expression: object.spec.spiffeIDTemplate.split('/')[2] == variables.id.split('/')[2]
      messageExpression: "'Countersign cannot issue IDs in another trust domain, so ' + string(oldObject.status.podsMatched) + ' pods would lose ' + variables.id"
    - expression: variables.may || object.spec.spiffeIDTemplate == variables.id
      messageExpression: >-
        string(oldObject.status.podsMatched) + ' pods have ' + variables.id + ' and would lose it at once, although other workloads may depend on that ID.'
        + ' To give the pods both IDs, create a second WorkloadIdentity for the new ID.' + variables.how
    - expression: variables.may || oldObject.spec.?keepDefaultID.orValue('') != 'First' || has(object.spec.keepDefaultID)
      messageExpression: >-
        string(oldObject.status.podsMatched) + ' pods present their default ID and would lose it at once.'
        + ' Before you remove the field, switch them to the new ID with keepDefaultID: Last.' + variables.how
    # What the new selectors ask for, those before asked for too.
    - expression: >-
        variables.may || ['podSelector', 'namespaceSelector'].all(s,
        object.spec[?s].?matchLabels.orValue({}).all(k, oldObject.spec[?s].?matchLabels[?k] == object.spec[?s].?matchLabels[?k])
        && object.spec[?s].?matchExpressions.orValue([]).all(e,
        oldObject.spec[?s].?matchLabels[?e.key].hasValue() && (e.operator == 'Exists' || oldObject.spec[s].matchLabels[e.key] in e.values)
        || oldObject.spec[?s].?matchExpressions.orValue([]).exists(o, o.key == e.key
        && (e.operator == 'Exists' || o.operator == 'In' && o.values.all(v, v in e.values)))))
      messageExpression: >-
        'some of the ' + string(oldObject.status.podsMatched) + ' pods that have ' + variables.id
        + ' could lose it, because the new selectors may exclude pods that match now.' + variables.how
    - expression: >-
        variables.pinned || object.spec.?dnsNames.orValue([]).all(n, n in oldObject.spec.?dnsNames.orValue([])
        || n.matches('(^|[.])[{]k8s:ns[}]([.]|$)') && (n.matches('(^|[.])[{]k8s:ns[}][.]svc([.]|$)') || !n.matches('[.]svc([.]|$)')))
      messageExpression: >-
        'Countersign rejects a DNS name that could belong to another namespace, so ' + string(oldObject.status.podsMatched) + ' pods would lose ' + variables.id
        + '. Write the name as SERVICE.{k8s:ns}.svc'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-edits
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  policyName: countersign-edits
  validationActions: [Deny]
{{- end }}
