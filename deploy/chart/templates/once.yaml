{{/* One installation's parts in a cluster: names, the driver and the nodes' folders are the same for all. Which namespace has a part is said by the
subject of its ClusterRoleBinding, which a second one would take over. What these policies cannot tell they let through. */}}
{{- define "countersign.once" -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .name }}
  labels:
    app.kubernetes.io/name: {{ .app }}
    {{- include "countersign.labels" .root | nindent 4 }}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding}
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [{{ .workload }}], resourceNames: [{{ .app }}]}
      - {apiGroups: [rbac.authorization.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [clusterrolebindings, clusterroles], resourceNames: [{{ .name }}]}
      {{- if eq .app "countersign-agent" }}
      - {apiGroups: [storage.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [csidrivers], resourceNames: [csi.countersign.io]}
      {{- end }}
  variables:
    - {name: there, expression: "params.?subjects[?0].?namespace.orValue('')"}
    - name: here
      expression: >-
        object.metadata.?namespace.orValue('') != '' ? object.metadata.namespace
        : object.?subjects[?0].?namespace.orValue(object.metadata.?annotations[?'countersign.io/namespace'].orValue(''))
  validations:
    - expression: variables.there == '' || variables.here == '' || variables.here == variables.there
      reason: Forbidden
      messageExpression: >-
        'namespace ' + variables.there + ' has the {{ .what }} of this cluster already, and a second installation would break the first. Uninstall the first one, or abandon the second by deleting namespace '
        + variables.here + '. Do not use "countersign uninstall kube" for the second, because that also removes the objects that both share'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .name }}
  labels:
    app.kubernetes.io/name: {{ .app }}
    {{- include "countersign.labels" .root | nindent 4 }}
spec:
  policyName: {{ .name }}
  validationActions: [Deny]
  paramRef: {name: {{ .name }}, parameterNotFoundAction: Allow}
{{- end }}
{{- if ne (toString .Values.guard) "false" }}
{{- if .Values.members.enabled }}
{{ include "countersign.once" (dict "root" . "name" "countersign-members" "app" "countersign" "workload" "statefulsets" "what" "members") }}
{{- end }}
{{- if .Values.agent.enabled }}
---
{{ include "countersign.once" (dict "root" . "name" "countersign-agent" "app" "countersign-agent" "workload" "daemonsets" "what" "agents") }}
{{- end }}
{{- if .Values.controller.enabled }}
---
{{ include "countersign.once" (dict "root" . "name" "countersign-controller" "app" "countersign-controller" "workload" "deployments" "what" "controller") }}
{{- end }}
{{- end }}
