apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  initContainers:
    - name: identity
      image: countersign-agent
      restartPolicy: Always            # a sidecar: it starts first, and lasts as long as the pod
      args: [sidecar]
      env:
        - {name: COUNTERSIGN_SERVERS, value: countersign.countersign.svc:8443}
        - {name: COUNTERSIGN_TRUST_DOMAIN, value: example.org}
        - {name: COUNTERSIGN_BUNDLE_FILE, value: /etc/countersign/bundle.pem}
        - {name: COUNTERSIGN_HEALTH, value: "0.0.0.0:8081"}
      startupProbe: {httpGet: {path: /ready, port: 8081}, periodSeconds: 1, failureThreshold: 120}
      securityContext: {runAsUser: 65532, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: identity, mountPath: /run/countersign}
        - {name: identity-token, mountPath: /var/run/secrets/countersign.io, readOnly: true}
        - {name: identity-bundle, mountPath: /etc/countersign, readOnly: true}
  containers:
    - name: main
      image: web
      env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///run/countersign/pod/agent.sock"}]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: identity, mountPath: /run/countersign}]
  volumes:
    - {name: identity, emptyDir: {medium: Memory}}
    - {name: identity-bundle, configMap: {name: countersign-bundle}}   # the members must publish it in this namespace
    - name: identity-token
      projected: {sources: [{serviceAccountToken: {path: token, audience: countersign, expirationSeconds: 3600}}]}
