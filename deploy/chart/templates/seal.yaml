{{- /* This file has no objects. It makes the admin say where the members' seal key is, because no default is safe:
a key on the data volume opens every copy of that volume, and a key that we generated elsewhere could be lost with etcd. */}}
{{- if .Values.members.enabled }}
{{- $secret := (.Values.seal).keySecret }}
{{- $onVolume := (.Values.seal).onVolume }}
{{- $own := ((.Values.members.config).seal).key }}
{{- $conf := include "countersign.server.yaml" . | fromYaml }}
{{- $volume := "/var/lib/countersign/" }}
{{- $keyFile := include "countersign.keyFile" (($conf.seal).key | default (printf "file:%skek" $volume)) }}
{{- $elsewhere := not (hasPrefix $volume $keyFile) }}
{{- $transient := hasPrefix "/run/" $keyFile }}
{{- range .Values.members.volumeMounts }}
{{- if hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" $keyFile) }}{{ $transient = false }}{{ end }}
{{- end }}

{{- if and $secret $own }}
{{- fail "seal.keySecret and members.config.seal.key are both set. Remove one of them" }}
{{- else if $transient }}
{{- fail "members.config.seal.key names a file under /run, which a pod loses when it is replaced. The members could then never decrypt their data. Use seal.keySecret instead, or mount the key with members.volumeMounts (docs/install/kubernetes.md#install)" }}
{{- else if and $onVolume $elsewhere }}
{{- fail (printf "seal.onVolume is true, but %s names a key that is not on the members' volumes. Set only one of them. To move the key of an existing installation, see docs/operate/sealing.md#convert-a-kubernetes-installation" (ternary "seal.keySecret" "members.config.seal.key" (empty $own))) }}
{{- else if not (or $onVolume $elsewhere) }}
{{- fail "the members' seal key would be on their data volumes, so a copy of a volume would give away the CA and all secrets. For a new installation, set seal.keySecret to a Secret that you create and keep a copy of, or members.config.seal.key to a key in a KMS (docs/install/kubernetes.md#install). For an existing installation, or to accept the risk, set seal.onVolume=true" }}
{{- end }}

{{- if and $secret (or (eq $secret ((.Values.backup).keySecret | default "")) (eq $keyFile (include "countersign.keyFile" ($conf.backup).key))) }}
{{- fail "the key in seal.keySecret cannot also be the backup key, because losing it would make the volumes and the backups useless together. Set backup.keySecret to another Secret with another key" }}
{{- end }}

{{- $running := lookup "v1" "ConfigMap" (include "countersign.namespace" .) "countersign" | dig "data" "server.yaml" "{}" | fromYaml }}
{{- if and $elsewhere $running (not ($running.seal).key) (not ($conf.seal).old_keys) }}
{{- fail "the installed members have their seal key on their volumes, and could not decrypt their data with another key. Set seal.onVolume=true instead. After you have finished the upgrade, you can move the key (docs/operate/sealing.md#convert-a-kubernetes-installation)" }}
{{- end }}
{{- end }}
