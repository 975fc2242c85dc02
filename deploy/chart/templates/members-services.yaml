{{- if .Values.members.enabled }}
# For members among themselves: every pod by its name, ready or not, for they become ready by reaching each other.
apiVersion: v1
kind: Service
metadata:
  name: countersign-members
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: countersign
  ports:
    - {name: tls, port: 8443, targetPort: tls}
    {{- if .Values.monitoring.enabled }}
    - {name: health, port: 8080, targetPort: health}
    {{- end }}
---
# For agents and agentless pods: those that can issue now.
apiVersion: v1
kind: Service
metadata:
  name: countersign
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: countersign
  ports:
    - {name: tls, port: 8443, targetPort: tls}
{{- with (.Values.expose).members }}
{{- if .enabled }}
---
# For the agents of other clusters, and for admins. They know a member by its SPIFFE ID, so any name or address will do.
{{ include "countersign.exposed" (dict "root" $ "of" . "name" "countersign-external") }}
  ports:
    - {name: tls, port: 8443, targetPort: tls{{ with .nodePort }}, nodePort: {{ . }}{{ end }}}
{{- end }}
{{- end }}
{{- with (.Values.expose).federation }}
{{- if .enabled }}
{{- $nodePort := .nodePort }}
---
# For partners, and for whoever verifies JWT-SVIDs. Any member serves any request.
{{ include "countersign.exposed" (dict "root" $ "of" . "name" "countersign-federation") }}
  ports:
    {{- range $i, $port := (include "countersign.public.ports" $ | fromYaml).ports }}
    {{- if not .outer }}
    {{- fail "expose.federation needs its url, and members.config.public.spiffe_listen needs its spiffe_url. Set the URL at which federated trust domains reach each endpoint" }}
    {{- end }}
    - {name: {{ .name }}, port: {{ .outer }}, targetPort: {{ .name }}{{ if and $nodePort (eq $i 0) }}, nodePort: {{ $nodePort }}{{ end }}}
    {{- end }}
{{- end }}
{{- end }}
{{- if (.Values.vaultAPI).tlsSecret }}
---
# For Vault's clients. Any member serves any request.
{{ include "countersign.exposed" (dict "root" $ "of" (dict "type" "ClusterIP") "name" "countersign-vault") }}
  ports:
    - {name: https, port: 8200, targetPort: vault-api}
{{- end }}
{{- with (.Values.expose).vaultAPI }}
{{- if .enabled }}
---
{{ include "countersign.exposed" (dict "root" $ "of" . "name" "countersign-vault-external") }}
  ports:
    - {name: https, port: {{ .port | default 8200 }}, targetPort: vault-api{{ with .nodePort }}, nodePort: {{ . }}{{ end }}}
{{- end }}
{{- end }}
{{- if (.Values.acme).enabled }}
---
# For ACME clients. Any member serves any request.
apiVersion: v1
kind: Service
metadata:
  name: countersign-acme
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  type: {{ .Values.acme.serviceType | default "ClusterIP" }}
  selector:
    app.kubernetes.io/name: countersign
  ports:
    - {name: https, port: 443, targetPort: acme}
{{- end }}
{{- end }}
