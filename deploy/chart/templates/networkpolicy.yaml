{{- /* Every NetworkPolicy of the chart gives its ports as numbers, because OVN-Kubernetes reads a named port as every port. */}}
{{- if and .Values.networkPolicy.enabled .Values.members.enabled }}
# What members ask of others is not restricted: API servers, keys, partners and collectors may be anywhere. Probes come from the node,
# which policies let through.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: countersign
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: countersign}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8443, protocol: TCP}]
      from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [countersign, countersign-agent]}
        {{- range include "countersign.agentNamespaces" . | splitList " " | compact }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}
          podSelector:
            matchLabels: {app.kubernetes.io/name: countersign-agent}
        {{- end }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- with .Values.monitoring.from }}
    - ports: [{port: 8080, protocol: TCP}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- if include "countersign.webhook.on" . }}
    {{- include "countersign.webhook.ingress" . | nindent 4 }}
    {{- end }}
    {{- if ((.Values.expose).members).enabled }}
    - ports: [{port: 8443, protocol: TCP}]
      {{- with .Values.expose.members.from }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- if ((.Values.expose).federation).enabled }}
    - ports:
        {{- range (include "countersign.public.ports" . | fromYaml).ports }}
        - {port: {{ .inner }}, protocol: TCP}
        {{- end }}
      {{- with .Values.expose.federation.from }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- if (.Values.acme).enabled }}
    - ports: [{port: 9443, protocol: TCP}]
      {{- with .Values.acme.from }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- if (.Values.vaultAPI).tlsSecret }}
    - ports: [{port: 8200, protocol: TCP}]
      from: {{- .Values.vaultAPI.from | default (list (dict "namespaceSelector" dict)) | toYaml | nindent 8 }}
    {{- end }}
    {{- if ((.Values.expose).vaultAPI).enabled }}
    - ports: [{port: 8200, protocol: TCP}]
      {{- with .Values.expose.vaultAPI.from }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- if and .Values.networkPolicy.enabled .Values.agent.enabled }}
---
# Nobody reaches an agent by the network, but who watches it. It reaches names, and members.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: countersign-agent
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-agent
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: countersign-agent}
  {{- with .Values.monitoring.from }}
  ingress:
    - ports: [{port: 8081, protocol: TCP}]
      from: {{- toYaml . | nindent 8 }}
  {{- end }}
  {{- if .Values.agent.servers }}
  # The members are elsewhere, and more of them are learnt: no limit on where to.
  policyTypes: [Ingress]
  {{- else }}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    # OpenShift's name servers listen on another port than their Service has, and that is what counts.
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
      to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: openshift-dns}
    - ports: [{port: 8443, protocol: TCP}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: countersign}
    {{- with include "countersign.traces.port" . }}
    # The collector of traces. A policy cannot name a host, so only its port is given.
    - ports: [{port: {{ . }}, protocol: TCP}]
    {{- end }}
  {{- end }}
{{- end }}
{{- if and .Values.networkPolicy.enabled .Values.controller.enabled }}
---
# Nobody reaches the controller by the network. It reaches the API server and members, wherever those are.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: countersign-controller
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign-controller
    {{- include "countersign.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: countersign-controller}
  policyTypes: [Ingress]
  {{- if include "countersign.webhook.on" . }}
  # Except for the mesh's webhook.
  ingress: {{- include "countersign.webhook.ingress" . | nindent 4 }}
  {{- end }}
{{- end }}
