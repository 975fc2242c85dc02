{{/* The settings under "traces" of members and agents; nothing if there is no collector. */}}
{{- define "countersign.traces.settings" -}}
{{- with .Values.traces }}
{{- if .endpoint }}
endpoint: {{ .endpoint | quote }}
sample_ratio: {{ .sampleRatio | toJson }}
{{- if .caConfigMap }}
ca_file: /etc/countersign-traces/ca.crt
{{- end }}
{{- if .headersSecret }}
headers_file: /etc/countersign-traces/headers
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The sources of the volume with those files; nothing if there are none. */}}
{{- define "countersign.traces.sources" -}}
{{- with .Values.traces }}
{{- if and .endpoint .caConfigMap }}
- configMap: {name: {{ .caConfigMap | quote }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- if and .endpoint .headersSecret }}
- secret: {name: {{ .headersSecret | quote }}, items: [{key: headers, path: headers}]}
{{- end }}
{{- end }}
{{- end }}

{{/* The port of the agents' collector, also where agent.config names it; nothing if there is none. */}}
{{- define "countersign.traces.port" -}}
{{- with ((include "countersign.agent.yaml" . | fromYaml).traces).endpoint -}}
{{- regexFind ":[0-9]+$" (urlParse .).host | trimPrefix ":" | default (ternary "80" "443" (hasPrefix "http:" .)) -}}
{{- end -}}
{{- end }}
