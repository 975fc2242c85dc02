{{- include "countersign.checkMeshOff" . }}
{{- if include "countersign.webhook.on" . }}
{{- if (.Values.mesh).enabled }}
{{- include "countersign.checkMesh" . }}
{{- end }}
{{- $guard := ne (toString .Values.guard) "false" }}
{{- with $server := include "countersign.webhook.server" . }}
# For the API server. Unlike the other Services it has an address, because the API server does not use the cluster's DNS.
apiVersion: v1
kind: Service
metadata:
  name: countersign-webhook
  namespace: {{ include "countersign.namespace" $ }}
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" $ | nindent 4 }}
spec:
  selector:
    app.kubernetes.io/name: {{ if include "countersign.webhook.onHost" $ }}countersign-webhook{{ else }}{{ $server }}{{ end }}
  ports:
    - {name: webhook, port: 443, targetPort: webhook}
---
# There is no caBundle here: each server of the webhook adds its own certificate.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: countersign-mesh
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" $ | nindent 4 }}
  # Otherwise AKS edits each namespaceSelector, which breaks the next server-side apply and lets a label take a namespace out of the mesh.
  annotations: {{- mustMergeOverwrite (dict "admissions.enforcer/disabled" "true") ((($.Values.mesh).webhook).configurationAnnotations | default dict) | toYaml | nindent 4 }}
webhooks:
  {{- if ($.Values.mesh).enabled }}
  {{- $hook := include "countersign.webhook" (dict "root" $ "name" "mesh.countersign.io" "not" "!") }}
  {{- include "countersign.webhook.tries" (dict "name" "mesh.countersign.io" "hook" $hook "done" (include "countersign.webhook.hasProxy" $)) | trim | nindent 2 }}
  # No pod of the mesh is created without its proxy.
  - name: mesh.countersign.io
    failurePolicy: Fail
    timeoutSeconds: 10
    reinvocationPolicy: IfNeeded
    {{- $hook | nindent 4 }}
  # Pods that get no proxy are only warned, so they can be created while the webhook is down.
  - name: outside.mesh.countersign.io
    failurePolicy: Ignore
    timeoutSeconds: 1
    reinvocationPolicy: Never
    {{- include "countersign.webhook" (dict "root" $ "name" "outside.mesh.countersign.io" "not" "") | nindent 4 }}
  {{- end }}
  {{- if include "countersign.spire.sockets" $ }}
  {{- include "countersign.spire.webhook" $ | nindent 2 }}
  {{- end }}
{{- if $guard }}
---
# RBAC cannot limit an update to one field. Without this policy, the right to publish a certificate would be the right to read and
# change every object that is written in the cluster.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-webhook
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" $ | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [admissionregistration.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [mutatingwebhookconfigurations], resourceNames: [countersign-mesh]}
  matchConditions:
    - name: by-the-webhook
      expression: request.userInfo.username == 'system:serviceaccount:{{ include "countersign.namespace" $ }}:{{ $server }}'
        {{- if include "countersign.webhook.onHost" $ }}
        || request.userInfo.username == 'system:serviceaccount:{{ include "countersign.namespace" $ }}:countersign-webhook'
        {{- end }}
  variables:
    - name: both
      expression: >-
        [object, oldObject].map(o, dyn(o).?webhooks.orValue([]).map(w, [
        w.?name, w.?rules, w.?namespaceSelector, w.?objectSelector, w.?matchConditions, w.?matchPolicy, w.?failurePolicy, w.?sideEffects,
        w.?timeoutSeconds, w.?reinvocationPolicy, w.?admissionReviewVersions, w.clientConfig.?service, w.clientConfig.?url]))
  validations:
    - expression: >-
        variables.both[0] == variables.both[1] && object.metadata.?finalizers == oldObject.metadata.?finalizers
        && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
      reason: Forbidden
      message: Countersign is allowed to change only the caBundle of its webhook configuration
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-webhook
  labels:
    app.kubernetes.io/name: countersign-webhook
    {{- include "countersign.labels" $ | nindent 4 }}
spec:
  policyName: countersign-webhook
  validationActions: [Deny]
{{- end }}
{{- end }}
{{- if and $guard (.Values.mesh).enabled (not (include "countersign.membersNearby" .)) }}
---
# Running proxies take a mistyped value for strict. A value that is there already does not stand in the way of other edits.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-mesh-label
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    objectSelector:
      matchExpressions: [{key: countersign.io/mesh, operator: Exists}]
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [namespaces]}
  matchConditions:
    - name: the-label-is-new
      expression: >-
        object.metadata.?labels[?'countersign.io/mesh'].hasValue() && (oldObject == null
        || oldObject.metadata.?labels[?'countersign.io/mesh'] != object.metadata.?labels[?'countersign.io/mesh'])
  validations:
    - expression: object.metadata.labels['countersign.io/mesh'] in ['permissive', 'strict']
      messageExpression: >-
        'label countersign.io/mesh is "' + object.metadata.labels['countersign.io/mesh'] + '", but must be permissive or strict.'
        + ' To leave the mesh, run: kubectl label namespace ' + object.metadata.name + ' countersign.io/mesh-'
    - expression: "!(object.metadata.name in ['kube-system', {{ include "countersign.webhook.exempt" . | replace `"` "'" }}])"
      message: the pods of this namespace get no proxy, because the mesh itself depends on them. Do not set the label countersign.io/mesh on it
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-mesh-label
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  policyName: countersign-mesh-label
  validationActions: [Deny]
{{- end }}
{{- end }}
