{{/* With helm upgrade --reuse-values, any value below spire may be missing. */}}

{{/* The class to follow. If the value is not set, it is the one class that the cluster's ClusterSPIFFEIDs have. */}}
{{- define "countersign.spire.class" -}}
{{- if kindIs "string" .Values.spire.className -}}
{{ .Values.spire.className }}
{{- else if .Capabilities.APIVersions.Has "spire.spiffe.io/v1alpha1/ClusterSPIFFEID" -}}
{{- $classes := list -}}
{{- range (lookup "spire.spiffe.io/v1alpha1" "ClusterSPIFFEID" "" "").items -}}
{{- $classes = append $classes (dig "spec" "className" "" .) | uniq -}}
{{- end -}}
{{- if gt (len $classes) 1 -}}
{{- fail (printf "spire.className is not set, and the ClusterSPIFFEIDs have several classes (%s). Set it to the className of SPIRE's controller manager, and spire.watchClassless to its watchClassless" (toJson $classes | abbrev 300)) -}}
{{- end -}}
{{ join "" $classes }}
{{- end -}}
{{- end }}

{{/* The section kubernetes.spire, as JSON. */}}
{{- define "countersign.spire.settings" -}}
{{- $spire := dict "enabled" true "class_name" (include "countersign.spire.class" .) -}}
{{- range $value, $setting := dict "watchClassless" "watch_classless" "clusterName" "cluster_name" "clusterDomain" "cluster_domain" "parents" "parents" "ignoreAgentAccount" "ignore_agent_account" -}}
{{- with get $.Values.spire $value -}}
{{- $spire = set $spire $setting . -}}
{{- end -}}
{{- end -}}
{{- if kindIs "slice" .Values.spire.ignoreNamespaces -}}
{{- $spire = set $spire "ignore_namespaces" .Values.spire.ignoreNamespaces -}}
{{- end -}}
{{ toJson $spire }}
{{- end }}

{{/* The paths of SPIRE's agent that ours serves too, separated by spaces. Callers there are known by their processes. */}}
{{- define "countersign.spire.sockets" -}}
{{- if and (.Values.spire).enabled .Values.agent.hostPID -}}
{{- if kindIs "slice" .Values.spire.hostSockets -}}
{{ join " " .Values.spire.hostSockets }}
{{- else -}}
/run/spire/agent-sockets/spire-agent.sock /run/spire/sockets/agent.sock
{{- end -}}
{{- end -}}
{{- end }}

{{/* Their folders, likewise. */}}
{{- define "countersign.spire.folders" -}}
{{- $folders := list -}}
{{- range include "countersign.spire.sockets" . | splitList " " | compact -}}
{{- $folders = append $folders (dir .) -}}
{{- end -}}
{{ uniq $folders | join " " }}
{{- end }}

{{- define "countersign.spire.rights" -}}
# Following SPIRE's resources. They are only read: their status stays with SPIRE, and events say what came of them.
- apiGroups: [spire.spiffe.io]
  resources: [clusterspiffeids, clusterstaticentries, clusterfederatedtrustdomains]
  verbs: [list, watch]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
# The Services of a pod, for autoPopulateDNSNames.
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
{{- end }}

{{/* The webhook for pods that mount one of the sockets. */}}
{{- define "countersign.spire.webhook" -}}
{{- $hook := include "countersign.spire.webhook.fields" . -}}
{{- $done := "object.spec.?volumes.orValue([]).exists(v, v.?name.orValue('') == 'countersign-token')" -}}
{{ include "countersign.webhook.tries" (dict "name" "token.spire.countersign.io" "hook" $hook "done" $done) | trim }}
# Pods can be created while the webhook is down. The agent then tells them which volume they lack.
- name: token.spire.countersign.io
  failurePolicy: Ignore
  timeoutSeconds: 5
  reinvocationPolicy: IfNeeded
  {{- $hook | nindent 2 }}
{{- end }}

{{/* Its other fields. The condition is that of inject.Token. */}}
{{- define "countersign.spire.webhook.fields" -}}
{{- $paths := list -}}
{{- range printf "%s %s" (include "countersign.spire.sockets" .) (include "countersign.spire.folders" .) | splitList " " -}}
{{- $paths = append $paths (regexReplaceAll "^/var/run/" . "/run/" | regexQuoteMeta) -}}
{{- end -}}
admissionReviewVersions: [v1]
sideEffects: None
clientConfig:
  service: {namespace: {{ include "countersign.namespace" . | quote }}, name: countersign-webhook, port: 443, path: /token}
rules:
  - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
namespaceSelector:
  matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ include "countersign.webhook.exempt" . }}]}
    {{- include "countersign.webhook.added" (dict "name" "token.spire.countersign.io") }}
matchConditions:
  - name: mounts-a-socket
    expression: >-
      object.spec.?volumes.orValue([]).exists(v, v.?hostPath.?path.orValue('').matches(r'^(/var)?({{ join "|" $paths }})/*$'))
{{- end }}
