{{- if .Values.members.enabled }}
{{- $part := deepCopy .Values.members }}
{{- if not $part.topologySpreadConstraints }}
{{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "countersign")) }}
{{- $_ := set $part "topologySpreadConstraints" (list $zones) }}
{{- end }}
{{- $pod := dict "root" . "part" $part "app" "countersign" "apart" (ternary "required" "preferred" (eq $part.antiAffinity "required")) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: countersign
  namespace: {{ include "countersign.namespace" . }}
  labels:
    app.kubernetes.io/name: countersign
    {{- include "countersign.labels" . | nindent 4 }}
  {{- include "countersign.workload" $pod }}
  replicas: {{ .Values.members.replicas }}
  serviceName: countersign-members
  selector:
    matchLabels: {app.kubernetes.io/name: countersign}
  # All at once at the start: the first begins the cluster, the others join it. Upgrades go one by one all the same.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  # A member counts as upgraded once it has been ready for so long: it has caught up, and its agents are back.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  template:
    metadata:
      labels: {{- include "countersign.pod.labels" $pod | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: countersign
        checksum/config: {{ include "countersign.server.yaml" . | sha256sum }}
        {{- with .Values.members.annotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: countersign
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: {{ .Values.members.priorityClassName | quote }}
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Once only: a later chmod would let the group into the data folder, and the member would refuse it.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- include "countersign.pod" $pod | nindent 6 }}
      containers:
        - name: countersign
          image: {{ include "countersign.members.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [server, run, -c, /etc/countersign/server.yaml]
          {{- $env := .Values.members.env | default list }}
          {{- $hold := ((.Values.members.config).cluster).hold_level | default false | toString | lower }}
          {{- if or .Values.members.holdLevel (not (has $hold (list "false" "no" "n" "off"))) }}
          {{- $env = append $env (dict "name" "COUNTERSIGN_HOLD_LEVEL" "value" "true") }}
          {{- end }}
          {{- with $env }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: tls, containerPort: 8443}
            - {name: health, containerPort: 8080}
            {{- range (include "countersign.public.ports" . | fromYaml).ports }}
            - {name: {{ .name }}, containerPort: {{ .inner }}}
            {{- end }}
            {{- if (.Values.acme).enabled }}
            - {name: acme, containerPort: 9443}
            {{- end }}
            {{- if (.Values.vaultAPI).tlsSecret }}
            - {name: vault-api, containerPort: 8200}
            {{- end }}
            {{- if include "countersign.webhook.on" . }}
            - {name: webhook, containerPort: {{ include "countersign.webhook.port" . }}}
            {{- end }}
          startupProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Patient with one that was ready: during an upgrade, Kubernetes from 1.37 on replaces every old pod that is not, whatever the
          # others do. A member that may not issue says so to whoever asks, and they ask another.
          readinessProbe:
            httpGet: {path: /ready, port: health}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 15
          resources: {{- toYaml .Values.members.resources | nindent 12 }}
          securityContext: {{- include "countersign.restricted" . | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/countersign, readOnly: true}
            # The member makes data/ in it, for itself alone: the volume's own root is for fsGroup.
            - {name: data, mountPath: /var/lib/countersign}
            # The member makes countersign-member/ in it for the admin socket: an emptyDir itself is everybody's to write.
            - {name: run, mountPath: /run}
            - {name: join, mountPath: /var/run/secrets/countersign.io/join, readOnly: true}
            {{- if (.Values.seal).keySecret }}
            - {name: seal-key, mountPath: /etc/countersign-seal/key, subPath: key, readOnly: true}
            {{- end }}
            {{- with .Values.backup }}
            {{- if .volume }}
            # The members make countersign/ in it, for themselves alone.
            - {name: backup, mountPath: /backup}
            {{- else if and .url .credentialsSecret }}
            # The whole Secret, so that the members see when it changes.
            - {name: backup-credentials, mountPath: /etc/countersign-s3, readOnly: true}
            {{- end }}
            {{- if .keySecret }}
            - {name: backup-key, mountPath: /etc/countersign-backup/key, subPath: key, readOnly: true}
            {{- end }}
            {{- end }}
            {{- if include "countersign.traces.sources" . }}
            - {name: traces, mountPath: /etc/countersign-traces, readOnly: true}
            {{- end }}
            {{- if (.Values.vaultAPI).tlsSecret }}
            - {name: vault-api-tls, mountPath: /etc/countersign-vault-api, readOnly: true}
            {{- end }}
            {{- with .Values.members.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: countersign}
        - name: run
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: join
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: countersign-member, expirationSeconds: 600}
        {{- with (.Values.seal).keySecret }}
        - name: seal-key
          secret: {secretName: {{ quote . }}, defaultMode: 0400, items: [{key: key, path: key}]}
        {{- end }}
        {{- with .Values.backup }}
        {{- if .volume }}
        - name: backup
          {{- toYaml .volume | nindent 10 }}
        {{- else if and .url .credentialsSecret }}
        - name: backup-credentials
          secret: {secretName: {{ .credentialsSecret }}, defaultMode: 0400}
        {{- end }}
        {{- if .keySecret }}
        - name: backup-key
          secret: {secretName: {{ .keySecret }}, defaultMode: 0400, items: [{key: key, path: key}]}
        {{- end }}
        {{- end }}
        {{- with include "countersign.traces.sources" . }}
        - name: traces
          projected:
            defaultMode: 0440
            sources: {{- trim . | nindent 14 }}
        {{- end }}
        {{- with (.Values.vaultAPI).tlsSecret }}
        - name: vault-api-tls
          secret: {secretName: {{ quote . }}, defaultMode: 0400, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
        {{- end }}
        {{- with .Values.members.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.members.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.members.storage.size }}
{{- end }}
