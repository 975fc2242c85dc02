{{/* With helm upgrade --reuse-values, expose may be missing. */}}

{{/* The members' section public: what expose.federation asks for, and members.config over it. */}}
{{- define "countersign.public" -}}
{{- $public := dict -}}
{{- if ((.Values.expose).federation).enabled -}}
{{- $public = dict "listen" "0.0.0.0:8444" "url" .Values.expose.federation.url -}}
{{- end -}}
{{- toYaml (mustMergeOverwrite $public (deepCopy ((.Values.members.config).public | default dict))) }}
{{- end }}

{{/* The ports of that section: under "ports", each name, the container's port, and the port of its URL. */}}
{{- define "countersign.public.ports" -}}
{{- $public := include "countersign.public" . | fromYaml -}}
ports:
{{- range list (list "public" $public.listen $public.url) (list "public-spiffe" $public.spiffe_listen $public.spiffe_url) }}
{{- $inner := index . 1 | default "" | toString | regexFind `:[1-9][0-9]*$` | trimPrefix ":" }}
{{- $url := index . 2 | default "" | toString }}
{{- if $inner }}
  - name: {{ first . }}
    inner: {{ quote $inner }}
    outer: {{ regexFind `:[0-9]+/?$` $url | trimAll ":/" | default (ternary "443" "" (ne $url "")) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* A Service before the members that are ready, without its ports. "of" is a part of expose. */}}
{{- define "countersign.exposed" -}}
{{- $type := .of.type | default "LoadBalancer" -}}
{{- if and .of.nodePort (eq $type "ClusterIP") -}}
{{- fail "a nodePort under expose needs the type NodePort or LoadBalancer" -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  namespace: {{ include "countersign.namespace" .root }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" .root | nindent 4 }}
  {{- with .of.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $type }}
  {{- if ne $type "ClusterIP" }}
  externalTrafficPolicy: {{ .of.externalTrafficPolicy | default "Cluster" }}
  {{- end }}
  {{- with .of.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    app.kubernetes.io/name: countersign
{{- end }}
