{{/* Names are fixed: one installation in a namespace, one agent on a node. The members' code knows them (docs/install/kubernetes.md). */}}

{{- define "countersign.namespace" -}}
{{ .Values.namespaceOverride | default .Release.Namespace }}
{{- end }}

{{- define "countersign.labels" -}}
{{ include "countersign.labelsWith" (dict "root" .) }}
{{- end }}

{{/* "labels" override commonLabels. */}}
{{- define "countersign.labelsWith" -}}
{{- with .root -}}
{{- if eq (toString .Values.enabled) "false" -}}
{{- fail "enabled is false, which works only as a dependency's condition in a parent chart. Add that condition to the parent's Chart.yaml, or uninstall this release" -}}
{{- end -}}
app.kubernetes.io/part-of: countersign
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- /* For trustdomain.yaml. A trust domain may be longer than a label's value. */}}
countersign.io/trust-domain-hash: {{ .Values.trustDomain | sha256sum | trunc 16 | quote }}
{{- if .Values.joined }}
{{- /* For countersign kube leave. */}}
countersign.io/joined-as: {{ .Values.cluster | quote }}
{{- end }}
{{- end }}
{{- with mustMergeOverwrite (dict) (.root.Values.commonLabels | default dict) (.labels | default dict) }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* In an installation in two namespaces, those of the agents, separated by spaces, as the members' half knows them. */}}
{{- define "countersign.agentNamespaces" -}}
{{- $names := list -}}
{{- if and .Values.members.enabled (not .Values.agent.enabled) -}}
{{- range .Values.members.agentAccounts -}}
{{- $names = append $names (splitList "/" . | first) -}}
{{- end -}}
{{- end -}}
{{ without (uniq $names) (include "countersign.namespace" .) | join " " }}
{{- end }}

{{/* Not empty in the agents' half of such an installation, whose servers are the members' Service in this cluster. */}}
{{- define "countersign.membersNearby" -}}
{{- if not (or .Values.members.enabled .Values.controller.enabled) -}}
{{- range .Values.agent.servers -}}
{{ regexFind `^countersign\.[-a-z0-9]+\.svc[.:]` . }}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "countersign.tag" -}}
{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "countersign.members.image" -}}
{{ .Values.members.image | default (printf "%s/countersign:%s" .Values.image.registry (include "countersign.tag" .)) }}
{{- end }}

{{- define "countersign.agent.image" -}}
{{ .Values.agent.image | default (printf "%s/countersign-agent:%s" .Values.image.registry (include "countersign.tag" .)) }}
{{- end }}

{{/* YAML reads an off without quotes as false. */}}
{{- define "countersign.trustBundle" -}}
{{ ternary "off" .Values.bundle.clusterTrustBundle (eq (toString .Values.bundle.clusterTrustBundle) "false") }}
{{- end }}

{{/* Refuses a bundle.namespaces that is not a label selector. A release that already runs with that value may be upgraded. */}}
{{- define "countersign.checkNamespaces" -}}
{{- $selector := .Values.bundle.namespaces | default "" -}}
{{- $name := `[A-Za-z0-9]([-\w.]{0,61}[A-Za-z0-9])?` -}}
{{- $key := printf `([a-z0-9]([-a-z0-9.]*[a-z0-9])?/)?%s` $name -}}
{{- $value := printf `\s*(%s)?\s*` $name -}}
{{- $term := printf `\s*(!\s*%[1]s|%[1]s(\s*(==?|!=)%[2]s|\s*[<>]\s*\d+|\s+(not)?in\s*\(%[2]s(,%[2]s)*\))?)\s*` $key $value -}}
{{- if not (regexMatch (printf `^(\s*|%[1]s(,%[1]s)*)$` $term) $selector) -}}
{{- $running := lookup "v1" "ConfigMap" (include "countersign.namespace" .) "countersign" | dig "data" "server.yaml" "{}" | fromYaml -}}
{{- if ne $selector (dig "kubernetes" "bundle" "namespaces" "" $running | toString) -}}
{{- fail (printf "bundle.namespaces %q must be a label selector, such as countersign.io/bundle=true" $selector) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* The path in a key's URI, or nothing if the key is not a file. */}}
{{- define "countersign.keyFile" -}}
{{- if hasPrefix "file:" (toString .) -}}
{{ (urlParse .).path | clean }}
{{- end -}}
{{- end }}

{{- define "countersign.server.yaml" -}}
{{- $accounts := .Values.members.agentAccounts | default (list (printf "%s/countersign-agent" (include "countersign.namespace" .))) -}}
{{- $bundle := dict "config_map" "countersign-bundle" "namespaces" .Values.bundle.namespaces "cluster_trust_bundle" (include "countersign.trustBundle" .) -}}
{{- $kube := dict "cluster" .Values.cluster "kubeconfig" "in-cluster" "namespace" (include "countersign.namespace" .) "stateful_set" "countersign" "agent_accounts" $accounts "default_id" (.Values.members.defaultID | default "" | trimPrefix (printf "spiffe://%s" .Values.trustDomain)) "bundle" $bundle "resources" .Values.resources -}}
{{- if ne .Values.audience "countersign" -}}
{{- $kube = set $kube "audience" .Values.audience -}}
{{- end -}}
{{- if .Values.subjects -}}
{{- $kube = set $kube "subjects" .Values.subjects -}}
{{- end -}}
{{- if .Values.secretSync -}}
{{- $kube = set $kube "secret_sync" true -}}
{{- end -}}
{{- if .Values.podCertificates -}}
{{- $kube = set $kube "pod_certificates" true -}}
{{- end -}}
{{- if (.Values.spire).enabled -}}
{{- $kube = set $kube "spire" (include "countersign.spire.settings" . | fromYaml) -}}
{{- end -}}
{{- if include "countersign.webhook.on" . -}}
{{- $kube = set $kube "mesh" (include "countersign.webhook.settings" . | fromYaml) -}}
{{- end -}}
{{- $conf := dict "version" 1 "trust_domain" .Values.trustDomain "data_dir" "/var/lib/countersign/data" "health" "0.0.0.0:8080" "kubernetes" $kube "log" (dict "format" .Values.logFormat) -}}
{{- if (.Values.acme).enabled -}}
{{- $url := .Values.acme.url | default (printf "https://countersign-acme.%s.svc" (include "countersign.namespace" .)) -}}
{{- $conf = set $conf "acme_server" (dict "listen" ":9443" "url" $url) -}}
{{- end -}}
{{- if (.Values.vaultAPI).tlsSecret -}}
{{- range $setting, $_ := pick ((.Values.members.config).vault_api | default dict) "listen" "cert_file" "key_file" -}}
{{- fail (printf "vaultAPI.tlsSecret and members.config.vault_api.%s are both set. Remove one of them" $setting) -}}
{{- end -}}
{{- $conf = set $conf "vault_api" (dict "listen" ":8200" "cert_file" "/etc/countersign-vault-api/tls.crt" "key_file" "/etc/countersign-vault-api/tls.key") -}}
{{- else if ((.Values.expose).vaultAPI).enabled -}}
{{- fail "expose.vaultAPI needs vaultAPI.tlsSecret. Set it to a TLS Secret for the name that Vault's clients dial" -}}
{{- end -}}
{{- if ((.Values.expose).federation).enabled -}}
{{- $conf = set $conf "public" (include "countersign.public" . | fromYaml) -}}
{{- end -}}
{{- with .Values.members.sharedAddresses -}}
{{- $conf = set $conf "shared_addresses" . -}}
{{- end -}}
{{- with .Values.backup -}}
{{- $said := ($.Values.members.config).backup | default dict -}}
{{- if and $said.key .keySecret -}}
{{- fail "backup.keySecret and members.config.backup.key are both set. Remove one of them" -}}
{{- end -}}
{{- $inSecret := "file:/etc/countersign-backup/key" -}}
{{- if .keySecret -}}
{{- $conf = set $conf "backup" (dict "key" $inSecret) -}}
{{- end -}}
{{- if or .volume .url -}}
{{- $backup := dict "dir" (.url | default "/backup/countersign") "every" (.every | default "24h") "keep" (.keep | default 7) -}}
{{- if and .url (or .volume $said.dir) -}}
{{- fail "backup.url cannot be combined with backup.volume or members.config.backup.dir. Choose one destination for backups" -}}
{{- end -}}
{{- if and .url .credentialsSecret -}}
{{- $backup = set $backup "credentials_file" "/etc/countersign-s3/credentials" -}}
{{- end -}}
{{- if and $said.dir (not (hasPrefix "/backup/" $said.dir)) -}}
{{- fail "members.config.backup.dir is not on backup.volume, so backups would not be written to the volume. Remove the setting, and copy the existing backups into the directory countersign on the volume" -}}
{{- end -}}
{{- $own := $said.key | default (($.Values.members.config).seal).key | default "" -}}
{{- if and (not .keySecret) (or (not $own) (hasPrefix "file:/var/lib/countersign/" $own) (hasPrefix "file:/backup/" $own)) -}}
{{- fail "backup.keySecret is missing. Without it, the only key that decrypts the backups would be stored next to them, or be lost with the members' volumes. Set it to a Secret that holds a backup key" -}}
{{- end -}}
{{- /* Even a seal key is named, so that it wins over the cluster's backup key, which a pod without a volume lacks. */ -}}
{{- $backup = set $backup "key" (ternary $inSecret $own (not (empty .keySecret))) -}}
{{- if .restore -}}
{{- $backup = set $backup "restore" .restore -}}
{{- end -}}
{{- $conf = set $conf "backup" $backup -}}
{{- else if .restore -}}
{{- fail "backup.restore needs backup.volume or backup.url. Without a backup to restore, the members would start a new cluster" -}}
{{- end -}}
{{- end -}}
{{- with include "countersign.traces.settings" . -}}
{{- $conf = set $conf "traces" (fromYaml .) -}}
{{- end -}}
{{- /* A new installation compresses audit files, and an upgrade keeps what it has, as for sds_without_header below. */ -}}
{{- if not (hasKey (((.Values.members.config).audit).file | default dict) "compress") -}}
{{- $running := lookup "v1" "ConfigMap" (include "countersign.namespace" .) "countersign" | dig "data" "server.yaml" "{}" | fromYaml -}}
{{- $new := and .Release.IsInstall (not $running) (not (empty (lookup "v1" "Namespace" "" "kube-system"))) -}}
{{- with or (($running.audit).file).compress $new -}}
{{- $conf = set $conf "audit" (dict "file" (dict "compress" .)) -}}
{{- end -}}
{{- end -}}
{{- $conf = mustMergeOverwrite $conf (deepCopy .Values.members.config) -}}
{{- /* This comes after the merge, where an empty members.config.seal.key would put the key back on the volume. */ -}}
{{- if (.Values.seal).keySecret -}}
{{- $_ := set $conf "seal" (set ($conf.seal | default dict) "key" "file:/etc/countersign-seal/key") -}}
{{- end -}}
{{- /* The hold goes into the pods' environment instead. */ -}}
{{- $_ := unset ($conf.cluster | default dict) "hold_level" -}}
{{- toYaml $conf }}
{{- end }}

{{- define "countersign.agent.yaml" -}}
{{- $servers := .Values.agent.servers | default (list (printf "countersign.%s.svc:8443" (include "countersign.namespace" .))) -}}
{{- $conf := dict "version" 1 "trust_domain" .Values.trustDomain "servers" $servers "health" "0.0.0.0:8081" "attest" (dict "kube" (dict "cluster" .Values.cluster)) "log" (dict "format" .Values.logFormat) -}}
{{- if .Values.agent.caPin -}}
{{- $conf = set $conf "ca_pin" .Values.agent.caPin -}}
{{- else -}}
{{- $conf = set $conf "bundle_file" "/var/run/secrets/countersign.io/bundle.pem" -}}
{{- end -}}
{{- with .Values.agent.csi }}
{{- if .enabled -}}
{{- $conf = set $conf "csi" (dict "socket" (printf "%s/plugins/csi.countersign.io/csi.sock" .kubeletDir) "registration_dir" (printf "%s/plugins_registry" .kubeletDir) "kubelet_dir" .kubeletDir "audience" $.Values.audience) -}}
{{- if ($.Values.spire).enabled -}}
{{- $_ := set $conf.csi "spire" true -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- with include "countersign.spire.sockets" . -}}
{{- $conf = set $conf "more_sockets" (splitList " " .) -}}
{{- end -}}
{{- with include "countersign.traces.settings" . -}}
{{- $conf = set $conf "traces" (fromYaml .) -}}
{{- end -}}
{{- /* A new installation serves SDS without the header, and an upgrade keeps what it has. Rendering without a cluster
always looks like an installation, so it does not count as one. SPIRE's clients, such as Istio, send no header. */ -}}
{{- if not (hasKey .Values.agent.config "sds_without_header") -}}
{{- $running := lookup "v1" "ConfigMap" (include "countersign.namespace" .) "countersign-agent" | dig "data" "agent.yaml" "{}" | fromYaml -}}
{{- if or (.Values.spire).enabled (dig "sds_without_header" false $running) (and .Release.IsInstall (not $running) (lookup "v1" "Namespace" "" "kube-system")) -}}
{{- $conf = set $conf "sds_without_header" true -}}
{{- end -}}
{{- end -}}
{{- toYaml (mustMergeOverwrite $conf (deepCopy .Values.agent.config)) }}
{{- end }}

{{/* What PodSecurity "restricted" asks of a container. */}}
{{- define "countersign.restricted" -}}
allowPrivilegeEscalation: false
capabilities: {drop: [ALL]}
readOnlyRootFilesystem: true
{{- end }}

{{/* The nodes for a nodeSelector of the values: with Linux, unless it says something else of that. */}}
{{- define "countersign.nodes" -}}
{{- toYaml (merge (dict) (default dict .) (dict "kubernetes.io/os" "linux")) }}
{{- end }}

{{/* What OpenShift asks for beside it: that the account may use the constraints that its pods keep. */}}
{{- define "countersign.constraints" -}}
{{- if or .root.Values.openshift (.root.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
  - apiGroups: [security.openshift.io]
    resources: [securitycontextconstraints]
    resourceNames: [{{ .name }}]
    verbs: [use]
{{- end }}
{{- end }}

{{- define "countersign.secretSync.rights" -}}
# Following SecretSync. Neither verb for Secrets returns what a Secret held before; get, list, patch and delete would.
- apiGroups: [countersign.io]
  resources: [secretsyncs]
  verbs: [get, list, watch]
- apiGroups: [countersign.io]
  resources: [secretsyncs/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [secrets]
  verbs: [create, update]
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames: [secretsyncs.countersign.io]
  verbs: [get, patch]
{{- end -}}
