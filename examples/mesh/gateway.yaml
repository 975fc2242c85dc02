# gateway.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: gateway
  labels: {countersign.io/mesh: strict, pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: traefik, namespace: gateway}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik-gateway}
rules:
- {apiGroups: [""], resources: [configmaps, namespaces, secrets, services], verbs: [list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies, gatewayclasses, gateways, grpcroutes, httproutes, referencegrants, tlsroutes]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses/status, gateways/status, httproutes/status]
  verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik-gateway}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik-gateway}
subjects: [{kind: ServiceAccount, name: traefik, namespace: gateway}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: traefik, namespace: gateway}
spec:
  selector: {matchLabels: {app: traefik}}
  template:
    metadata:
      labels: {app: traefik}
      annotations:
        countersign.io/skip-inbound-ports: "8443"
        countersign.io/outside: kubernetes.default
    spec:
      serviceAccountName: traefik
      securityContext: {runAsUser: 65532, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
      - name: traefik
        image: docker.io/library/traefik:v3.7.1
        args:
        - --providers.kubernetesgateway=true
        - --providers.kubernetesgateway.namespaces=gateway,shop
        - --entrypoints.websecure.address=:8443
        - --ping=true
        - --global.checknewversion=false
        readinessProbe: {httpGet: {path: /ping, port: 8080}, periodSeconds: 5, timeoutSeconds: 5}
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata: {name: traefik, namespace: gateway}
spec:
  type: LoadBalancer
  selector: {app: traefik}
  ports: [{name: https, port: 443, targetPort: 8443}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: traefik}
spec: {controllerName: traefik.io/gateway-controller}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: public, namespace: gateway}
spec:
  gatewayClassName: traefik
  listeners:
  - name: https
    protocol: HTTPS
    port: 8443   # Traefik needs the port of its entry point here, not the Service's
    hostname: shop.example.org
    tls: {certificateRefs: [{name: shop-tls}]}
    allowedRoutes:
      namespaces: {from: Selector, selector: {matchLabels: {kubernetes.io/metadata.name: shop}}}
