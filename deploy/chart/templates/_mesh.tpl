{{/* With helm upgrade --reuse-values, any value below mesh may be missing. */}}

{{- define "countersign.checkMesh" -}}
{{- if not .Values.agent.enabled -}}
{{- if not (or (include "countersign.agentNamespaces" .) .Values.controller.enabled) -}}
{{- fail "the mesh needs agent.enabled, or members.agentAccounts with the agents of another namespace, because a proxy needs its node's agent" -}}
{{- end -}}
{{- else if not .Values.agent.csi.enabled -}}
{{- fail "the mesh needs agent.csi.enabled, because a proxy reaches its node's agent through a CSI volume" -}}
{{- else if and .Values.mesh.enabled (not .Values.agent.hostPID) -}}
{{- fail "mesh.enabled needs agent.hostPID, because the agent inspects a proxy's process to verify its network namespace" -}}
{{- end -}}
{{- end }}

{{/* Without the webhook, new pods of strict namespaces are refused, and those of permissive ones get no proxy. A forgotten value must not do that. */}}
{{- define "countersign.checkMeshOff" -}}
{{- if and (not (kindIs "bool" (.Values.mesh).enabled)) (lookup "v1" "Service" (include "countersign.namespace" .) "countersign-webhook") -}}
{{- $labelled := list -}}
{{- range (lookup "v1" "Namespace" "" "").items -}}
{{- if hasKey (.metadata.labels | default dict) "countersign.io/mesh" -}}
{{- $labelled = append $labelled .metadata.name -}}
{{- end -}}
{{- end -}}
{{- with $labelled -}}
{{- fail (printf "mesh.enabled is not set, but the mesh is on and these namespaces have the label countersign.io/mesh: %s. Set mesh.enabled=true to keep it. To turn it off, first take these namespaces out of the mesh (docs/access/mesh-off.md)" (join ", " . | abbrev 300)) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Not empty if there is a webhook: for the mesh, or for the tokens of pods that were written for SPIRE. */}}
{{- define "countersign.webhook.on" -}}
{{- if or (.Values.mesh).enabled (include "countersign.spire.sockets" .) -}}
on
{{- end -}}
{{- end }}

{{/* The name of the pods, and of their account, that serve the webhook. Empty: none do. */}}
{{- define "countersign.webhook.server" -}}
{{- if include "countersign.webhook.on" . -}}
{{- if .Values.members.enabled -}}
countersign
{{- else if .Values.controller.enabled -}}
countersign-controller
{{- end -}}
{{- end -}}
{{- end }}

{{/* Not empty if the pods of webhook.yaml get the API server's calls instead. */}}
{{- define "countersign.webhook.onHost" -}}
{{- if and (include "countersign.webhook.server" .) ((.Values.mesh).webhook).hostNetwork -}}
on
{{- end -}}
{{- end }}

{{/* The namespaces whose pods must start without the webhook, as the items of a list. */}}
{{- define "countersign.webhook.exempt" -}}
{{ include "countersign.namespace" . | quote }}{{ range include "countersign.agentNamespaces" . | splitList " " | compact }}, {{ quote . }}{{ end }}
{{- end }}

{{/* The expressions that AKS has added to the namespaceSelector of the running webhook "name", before the annotation that stops it.
AKS has owned that field since, so a server-side apply of any other value is a conflict. */}}
{{- define "countersign.webhook.added" -}}
{{- range (lookup "admissionregistration.k8s.io/v1" "MutatingWebhookConfiguration" "" "countersign-mesh").webhooks }}
{{- if eq .name $.name }}
{{- range (.namespaceSelector).matchExpressions }}
{{- if has .key (list "control-plane" "kubernetes.azure.com/managedby") }}
    - {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "countersign.webhook.port" -}}
{{ ((.Values.mesh).webhook).port | default 10250 }}
{{- end }}

{{/* For the pods that serve the webhook and are no members. */}}
{{- define "countersign.webhook.probe" -}}
# The port opens once the webhook has a certificate that the API server knows.
readinessProbe:
  httpGet: {scheme: HTTPS, path: /ready, port: webhook}
  periodSeconds: 2
  timeoutSeconds: 5
{{- end }}

{{/* The section kubernetes.mesh, as JSON. */}}
{{- define "countersign.webhook.settings" -}}
{{- $mesh := dict "listen" (printf ":%s" (include "countersign.webhook.port" .)) "image" (include "countersign.agent.image" .) "pull_policy" .Values.image.pullPolicy -}}
{{- with ((.Values.mesh).proxy).resources -}}
{{- $mesh = set $mesh "resources" . -}}
{{- end -}}
{{- /* From Kubernetes 1.35, a pod needs credentials of its own even for an image that the agent has pulled to its node. */ -}}
{{- with ((.Values.mesh).proxy).pullSecrets | default .Values.image.pullSecrets -}}
{{- $mesh = set $mesh "pull_secrets" . -}}
{{- end -}}
{{- with ((.Values.mesh).proxy).metricsReaders -}}
{{- $mesh = set $mesh "metrics_readers" . -}}
{{- end -}}
{{- with include "countersign.spire.sockets" . -}}
{{- $mesh = set $mesh "tokens" (dict "sockets" (splitList " " .) "audience" $.Values.audience "only" (not ($.Values.mesh).enabled)) -}}
{{- end -}}
{{ toJson $mesh }}
{{- end }}

{{/* Publishing the webhook's certificate, fitting the proxy's resources to a namespace, and checking the Services that annotations name. */}}
{{- define "countersign.webhook.rights" -}}
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations]
  resourceNames: [countersign-mesh]
  verbs: [get, list, watch, update]
{{- if (.Values.mesh).enabled }}
- apiGroups: [""]
  resources: [limitranges, resourcequotas, services]
  verbs: [list, watch]
{{- end }}
{{- end }}

{{/* A rule of a NetworkPolicy. No selector matches the API server, so the default is everybody. On GKE and AKS the API server calls
through konnectivity pods, which each platform labels differently. A rule without them would stop the creation of pods. */}}
{{- define "countersign.webhook.ingress" -}}
- ports: [{port: {{ include "countersign.webhook.port" . }}, protocol: TCP}]
  {{- with ((.Values.mesh).webhook).from }}
  from: {{- toYaml . | nindent 4 }}
    {{- range list "k8s-app" "app" }}
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: kube-system}
      podSelector:
        matchLabels:
          {{ . }}: konnectivity-agent
    {{- end }}
  {{- end }}
{{- end }}

{{/* What both webhooks share. The condition is skipReason of mesh/inject. A pod that brings a container of the proxy's name is never
left alone, so that it cannot pass for a pod of the mesh. */}}
{{- define "countersign.webhook" -}}
admissionReviewVersions: [v1]
sideEffects: None
clientConfig:
  service: {namespace: {{ include "countersign.namespace" .root | quote }}, name: countersign-webhook, port: 443, path: /inject}
rules:
  - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
namespaceSelector:
  matchExpressions:
    - {key: countersign.io/mesh, operator: Exists}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ include "countersign.webhook.exempt" .root }}, kube-system]}
    {{- include "countersign.webhook.added" . }}
matchConditions:
  - name: {{ if .not }}needs{{ else }}gets-no{{ end }}-proxy
    expression: >-
      {{ .not }}(({{ include "countersign.webhook.skips" . | indent 6 | trim }})
      && !{{ include "countersign.webhook.hasProxy" . }})
{{- end }}

{{/* The entries that go before the webhook "name". "hook" has its fields, and ends with its matchConditions. "done" is true in CEL once
it has changed a pod.

A frozen member gets connections until its probes fail, and the API server repeats no call. So each of these entries tries the webhook
unless an earlier one has succeeded. A timeout closes the connection, and the next one may lead to another member. The API server shares
connections among entries with the same clientConfig, so "name" then uses the one that has answered. It still has the last word, because
a pod's author can make "done" true. */}}
{{- define "countersign.webhook.tries" -}}
{{- range list 1 2 3 4 }}
- name: try-{{ . }}.{{ $.name }}
  failurePolicy: Ignore
  timeoutSeconds: 2
  reinvocationPolicy: Never
  {{- $.hook | nindent 2 }}
    - name: not-done
      expression: {{ printf "!%s" $.done | quote }}
{{- end }}
{{- end }}

{{/* In CEL: the pod gets no proxy. */}}
{{- define "countersign.webhook.skips" -}}
object.metadata.?annotations[?'countersign.io/inject'].orValue('') == 'false'
|| object.spec.?hostNetwork.orValue(false)
|| object.spec.?os.?name.orValue('') == 'windows' || object.spec.?nodeSelector[?'kubernetes.io/os'].orValue('') == 'windows'
|| object.metadata.?annotations[?'kubernetes.io/config.mirror'].hasValue()
{{- end }}

{{- define "countersign.webhook.hasProxy" -}}
object.spec.?initContainers.orValue([]).exists(c, c.?name.orValue('') == 'countersign-proxy')
{{- end }}

{{/* In the agents' half of an installation in two namespaces, the members' namespace, as further items of a list. */}}
{{- define "countersign.nearbyNamespaces" -}}
{{- range .Values.agent.servers -}}
{{- with regexFind `^countersign\.[-a-z0-9]+\.svc[.:]` . }}, {{ index (splitList "." .) 1 | quote }}{{ end -}}
{{- end -}}
{{- end }}
