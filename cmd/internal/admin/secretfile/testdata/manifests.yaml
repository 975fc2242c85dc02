apiVersion: v1
kind: Secret
metadata:
  name: db
  namespace: shop
type: Opaque
data:
  password: czNjcmV0
  user: b2xk
stringData:
  user: shop
  port: 05432
  note: ""
---
apiVersion: v1
kind: List
items:
  - kind: Secret
    metadata: {name: pull, namespace: lab}
    data:
      .dockerconfigjson: e30=
  - kind: Secret
    metadata: {name: token, namespace: lab}
    type: kubernetes.io/service-account-token
    data: {token: czNjcmV0}
  - kind: Secret
    metadata: {name: sh.helm.release.v1.a.v1, namespace: lab}
    type: helm.sh/release.v1
    data: {release: czNjcmV0}
  - kind: ConfigMap
    data: {a: b}
