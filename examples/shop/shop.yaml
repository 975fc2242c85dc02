apiVersion: v1
kind: Namespace
metadata:
  name: shop
  labels:
    countersign.io/mesh: strict # every pod gets a proxy, and plaintext is refused
    pod-security.kubernetes.io/enforce: baseline
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: api}
---
apiVersion: v1
kind: Service
metadata: {name: api}
spec: {selector: {app: api}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: api}
spec:
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      serviceAccountName: api
      securityContext: {runAsUser: 1000}
      terminationGracePeriodSeconds: 5
      containers:
        - name: api
          image: docker.io/library/python:3.15-slim
          command: [python3, /shop/api.py, 0.0.0.0, "8080"]
          env: [{name: PAYMENT_KEY_FILE, value: /run/countersign/secrets/payment-key}]
          readinessProbe: {httpGet: {path: /products, port: 8080}, periodSeconds: 2}
          volumeMounts:
            - {name: shop, mountPath: /shop}
            - {name: identity, mountPath: /run/countersign, readOnly: true}
      volumes:
        - {name: shop, configMap: {name: shop}}
        - name: identity
          csi: {driver: csi.countersign.io, readOnly: true, volumeAttributes: {secrets: shop/payment-key}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: web}
---
# The shop's front end. It only waits for you to run curl in it.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      serviceAccountName: web
      securityContext: {runAsUser: 1000}
      terminationGracePeriodSeconds: 1
      containers:
        - {name: web, image: "docker.io/curlimages/curl:8.11.1", command: [sleep, infinity]}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {selector: {app: db}, ports: [{port: 5432}]}
---
# The database stays outside the mesh, because the members connect to it and they have no proxy.
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata:
      labels: {app: db}
      annotations: {countersign.io/inject: "false"}
    spec:
      securityContext: {runAsUser: 999} # the image's user postgres
      containers:
        - name: db
          image: docker.io/library/postgres:17
          command: [/bin/sh, /shop/database.sh, /tmp/db, "*", "5432"]
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 2}
          volumeMounts: [{name: shop, mountPath: /shop}]
      volumes:
        - {name: shop, configMap: {name: shop}}
