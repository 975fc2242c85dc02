{{/* Only the webhook gives a pod its proxy. If its configuration is deleted, or pruned because mesh.enabled was forgotten, a new pod of a strict
namespace would accept plaintext from anybody. So this policy does not depend on mesh.enabled. It goes with the agents, because every mesh has
them and a cluster has them only once. Validation follows all mutation, so the policy sees the proxy that the webhook has added. */}}
{{- if and (ne (toString .Values.guard) "false") .Values.agent.enabled }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-strict
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
    namespaceSelector:
      matchExpressions:
        - {key: countersign.io/mesh, operator: Exists}
        # Proxies take a mistyped value for strict too.
        - {key: countersign.io/mesh, operator: NotIn, values: [permissive]}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ include "countersign.webhook.exempt" . }}{{ include "countersign.nearbyNamespaces" . }}, kube-system]}
        {{- if (.Values.mesh).enabled }}
        {{- include "countersign.webhook.added" (dict "name" "mesh.countersign.io") | replace "\n" "\n    " }}
        {{- end }}
  validations:
    - expression: >-
        {{- include "countersign.webhook.skips" . | nindent 8 }}
        || {{ include "countersign.webhook.hasProxy" . }}
      reason: Forbidden
      messageExpression: >-
        'this pod has no Countersign proxy, so it would accept plaintext in the strict namespace ' + request.namespace
        + '. The webhook that adds the proxy is missing. To restore it, install the chart with mesh.enabled=true.'
        + ' To take the namespace out of the mesh instead, run: kubectl label namespace ' + request.namespace + ' countersign.io/mesh-'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-strict
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  policyName: countersign-strict
  validationActions: [Deny]
{{- end }}
