apiVersion: v1
kind: ServiceAccount
metadata: {name: api, namespace: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: web, namespace: shop}
---
apiVersion: v1
kind: Service
metadata: {name: api, namespace: shop}
spec: {clusterIP: None, selector: {app: api}, ports: [{port: 8443}]}
---
apiVersion: v1
kind: Pod
metadata: {name: api, namespace: shop, labels: {app: api}}
spec:
  serviceAccountName: api
  securityContext: {runAsUser: 65532, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  initContainers:
    - name: proxy
      image: countersign-agent
      restartPolicy: Always            # it starts before the program, and ends after it
      args: [proxy, --inbound, ":8443=127.0.0.1:8080", --health, "0.0.0.0:8082"]
      env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///run/countersign/agent.sock"}]
      startupProbe: {httpGet: {path: /ready, port: 8082}, periodSeconds: 1, failureThreshold: 120}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: identity, mountPath: /run/countersign, readOnly: true}]
  containers:
    - name: main
      image: api
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
  volumes: [{name: identity, csi: {driver: csi.countersign.io, readOnly: true}}]
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web}}
spec:
  serviceAccountName: web
  securityContext: {runAsUser: 65532, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  initContainers:
    - name: proxy
      image: countersign-agent
      restartPolicy: Always            # it starts before the program, and ends after it
      # Only this pod's containers can reach the listener, so it admits every user.
      args: [proxy, --outbound, "127.0.0.1:9000=api.shop.svc:8443,spiffe://example.org/ns/shop/sa/api", --same-user=false, --health, "0.0.0.0:8082"]
      env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///run/countersign/agent.sock"}]
      startupProbe: {httpGet: {path: /ready, port: 8082}, periodSeconds: 1, failureThreshold: 120}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: identity, mountPath: /run/countersign, readOnly: true}]
  containers:
    - name: main
      image: web
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
  volumes: [{name: identity, csi: {driver: csi.countersign.io, readOnly: true}}]
