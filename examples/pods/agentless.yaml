apiVersion: batch/v1
kind: Job
metadata: {name: report}
spec:
  template:
    spec:
      restartPolicy: Never
      securityContext: {runAsUser: 65532, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      initContainers:
        - name: identity
          image: countersign-agent
          args: [fetch, x509, --direct, --server, "countersign.countersign.svc:8443", --bundle-file, /etc/countersign/bundle.pem, --write, /identity]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: identity, mountPath: /identity}
            - {name: identity-token, mountPath: /var/run/secrets/countersign.io, readOnly: true}
            - {name: identity-bundle, mountPath: /etc/countersign, readOnly: true}
      containers:
        - name: main                       # finds /identity/svid.pem, key.pem and bundle.pem
          image: report
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: identity, mountPath: /identity, readOnly: true}]
      volumes:
        - {name: identity, emptyDir: {medium: Memory}}
        - {name: identity-bundle, configMap: {name: countersign-bundle}}   # the members must publish it in this namespace
        - name: identity-token
          projected: {sources: [{serviceAccountToken: {path: token, audience: countersign, expirationSeconds: 600}}]}
