{{/* With helm upgrade --reuse-values, any value below mesh may be missing. */}}

{{- define "countersign.checkMesh" -}}
{{- if not (and .Values.agent.enabled .Values.agent.csi.enabled) -}}
{{- fail "the mesh needs agent.enabled and agent.csi.enabled: a proxy reaches its node's agent through a CSI volume" -}}
{{- end -}}
{{- if and .Values.mesh.enabled (not .Values.agent.hostPID) -}}
{{- fail "mesh.enabled needs agent.hostPID: the agent checks by a proxy's process whose network it is handed" -}}
{{- end -}}
{{- end }}

{{/* The name of the pods, and of their account, that serve the webhook. Empty: none do. */}}
{{- define "countersign.webhook.server" -}}
{{- if (.Values.mesh).enabled -}}
{{- if .Values.members.enabled -}}
countersign
{{- else if .Values.controller.enabled -}}
countersign-controller
{{- end -}}
{{- end -}}
{{- end }}

{{- define "countersign.webhook.port" -}}
{{ ((.Values.mesh).webhook).port | default 10250 }}
{{- end }}

{{/* The section kubernetes.mesh, as JSON. */}}
{{- define "countersign.webhook.settings" -}}
{{- $mesh := dict "listen" (printf ":%s" (include "countersign.webhook.port" .)) "image" (include "countersign.agent.image" .) "pull_policy" .Values.image.pullPolicy -}}
{{- with (.Values.mesh.proxy).resources -}}
{{- $mesh = set $mesh "resources" . -}}
{{- end -}}
{{- with (.Values.mesh.proxy).pullSecrets -}}
{{- $mesh = set $mesh "pull_secrets" . -}}
{{- end -}}
{{- with (.Values.mesh.proxy).metricsReaders -}}
{{- $mesh = set $mesh "metrics_readers" . -}}
{{- end -}}
{{ toJson $mesh }}
{{- end }}

{{/* Publishing the webhook's certificate. */}}
{{- define "countersign.webhook.rights" -}}
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations]
  resourceNames: [countersign-mesh]
  verbs: [get, list, watch, update]
{{- end }}

{{/* A rule of a NetworkPolicy. No selector matches the API server, so the default is everybody. */}}
{{- define "countersign.webhook.ingress" -}}
- ports: [{port: webhook, protocol: TCP}]
  {{- with (.Values.mesh.webhook).from }}
  from: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{/* What both webhooks share. The condition is skipReason of mesh/inject. A pod that brings a container of the proxy's name is never
left alone, so that it cannot pass for a pod of the mesh. */}}
{{- define "countersign.webhook" -}}
admissionReviewVersions: [v1]
sideEffects: None
clientConfig:
  service: {namespace: {{ .root.Release.Namespace | quote }}, name: countersign-webhook, port: 443, path: /inject}
rules:
  - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
namespaceSelector:
  matchExpressions:
    - {key: countersign.io/mesh, operator: Exists}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ .root.Release.Namespace | quote }}, kube-system]}
matchConditions:
  - name: {{ if .not }}needs{{ else }}gets-no{{ end }}-proxy
    expression: >-
      {{ .not }}((object.metadata.?annotations[?'countersign.io/inject'].orValue('') == 'false'
      || object.spec.?hostNetwork.orValue(false)
      || object.spec.?os.?name.orValue('') == 'windows' || object.spec.?nodeSelector[?'kubernetes.io/os'].orValue('') == 'windows'
      || object.metadata.?annotations[?'kubernetes.io/config.mirror'].hasValue())
      && !object.spec.?initContainers.orValue([]).exists(c, c.?name.orValue('') == 'countersign-proxy'))
{{- end }}
