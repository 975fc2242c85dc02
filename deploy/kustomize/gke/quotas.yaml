---
# Source: countersign/templates/quota.yaml
# GKE admits a pod of a system priority class only if its namespace has a quota for that class. The number is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: countersign-priority
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-cluster-critical]}
---
# Source: countersign/templates/quota.yaml
# GKE admits a pod of a system priority class only if its namespace has a quota for that class. The number is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: countersign-agent-priority
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}
