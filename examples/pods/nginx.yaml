apiVersion: v1
kind: ConfigMap
metadata: {name: web}
data:
  nginx.conf: |
    pid /run/web/nginx.pid;
    events {}
    http {
      access_log off;
      client_body_temp_path /run/web; proxy_temp_path /run/web; fastcgi_temp_path /run/web; uwsgi_temp_path /run/web; scgi_temp_path /run/web;
      server {
        listen 8443 ssl;
        ssl_certificate /run/countersign/svid.pem;
        ssl_certificate_key /run/countersign/key.pem;
        ssl_client_certificate /run/countersign/bundle.pem;
        ssl_verify_client on;                                  # whoever has an identity of the trust domain may come
        ssl_session_tickets off;                               # a resumed session would outlast the client's SVID
        location / { return 200 "hello\n"; }
      }
    }
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  shareProcessNamespace: true
  securityContext: {runAsUser: 101, runAsGroup: 101, fsGroup: 101, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  initContainers:
    - name: reload
      image: countersign-agent
      restartPolicy: Always
      args: [watch, --files, /run/countersign, --signal, HUP, --pid-file, /run/web/nginx.pid]
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: identity, mountPath: /run/countersign, readOnly: true}, {name: run, mountPath: /run/web, readOnly: true}]
  containers:
    - name: nginx
      image: nginx
      command: [nginx, -c, /etc/web/nginx.conf, -g, "daemon off;"]
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: identity, mountPath: /run/countersign, readOnly: true}, {name: run, mountPath: /run/web}, {name: config, mountPath: /etc/web}]
  volumes:
    - {name: identity, csi: {driver: csi.countersign.io, readOnly: true, volumeAttributes: {files: "true"}}}
    - {name: run, emptyDir: {}}
    - {name: config, configMap: {name: web}}
