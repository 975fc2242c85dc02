---
# Source: countersign/templates/networkpolicy.yaml
# Nobody reaches the controller by the network. It reaches the API server and members, wherever those are.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: countersign-controller
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: countersign-controller}
  policyTypes: [Ingress]
---
# Source: countersign/templates/controller.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign-controller
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
automountServiceAccountToken: false
---
# Source: countersign/templates/controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-controller
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
rules:
  # Following resources: a finalizer keeps one until what it made is gone, and its status and events say what came of it.
  - apiGroups: [countersign.io]
    resources: [workloadidentities, federatedtrustdomains, kubeclusters, intentions]
    verbs: [get, list, watch, patch]
  - apiGroups: [countersign.io]
    resources: [workloadidentities/status, federatedtrustdomains/status, kubeclusters/status, intentions/status]
    verbs: [patch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  # Bringing the definitions of the resources up to this release, where they are older.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [workloadidentities.countersign.io, federatedtrustdomains.countersign.io, kubeclusters.countersign.io, intentions.countersign.io]
    verbs: [get, patch]
  # Counting the pods that match (metadata only).
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [list, watch]
  # Whether a DNS name is that of a service in another namespace (metadata only).
  - apiGroups: [""]
    resources: [services]
    verbs: [get]
  # Whether this is the cluster that the members know by its name: the issuer and the keys of tokens.
  - nonResourceURLs: [/.well-known/openid-configuration, /openid/v1/jwks]
    verbs: [get]
---
# Source: countersign/templates/controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-controller
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-controller
subjects:
  - {kind: ServiceAccount, name: countersign-controller, namespace: countersign}
---
# Source: countersign/templates/controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: countersign-controller
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
rules:
  # One of the replicas works at a time: creating cannot be restricted to a name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [countersign-controller]
    verbs: [get, update]
---
# Source: countersign/templates/controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: countersign-controller
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: countersign-controller
subjects:
  - {kind: ServiceAccount, name: countersign-controller, namespace: countersign}
---
# Source: countersign/templates/controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: countersign-controller
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: countersign-controller}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: countersign-controller
      annotations:
        kubectl.kubernetes.io/default-container: countersign-controller
    spec:
      serviceAccountName: countersign-controller
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: ""
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: countersign-controller
              topologyKey: kubernetes.io/hostname
            weight: 100
      containers:
        - name: countersign-controller
          image: countersign.io/countersign:0.12.0-dev
          imagePullPolicy: IfNotPresent
          args:
            - controller
            - run
            - --cluster=edge
            - --leader-election=countersign
            - --log-format=json
          env:
            - {name: COUNTERSIGN_MEMBER, value: "ca-1.example.org:8443,ca-2.example.org:8443"}
            # Who it is towards them: by its own token, from the agent of its node.
            - {name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///run/countersign/agent.sock"}
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 20m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: identity, mountPath: /run/countersign, readOnly: true}
      volumes:
        - name: identity
          csi: {driver: csi.countersign.io, readOnly: true}
---
# Source: countersign/templates/once.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-controller
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding}
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [deployments], resourceNames: [countersign-controller]}
      - {apiGroups: [rbac.authorization.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [clusterrolebindings, clusterroles], resourceNames: [countersign-controller]}
  variables:
    - {name: there, expression: "params.?subjects[?0].?namespace.orValue('')"}
    - name: here
      expression: >-
        object.metadata.?namespace.orValue('') != '' ? object.metadata.namespace
        : object.?subjects[?0].?namespace.orValue(object.metadata.?annotations[?'countersign.io/namespace'].orValue(''))
  validations:
    - expression: variables.there == '' || variables.here == '' || variables.here == variables.there
      reason: Forbidden
      messageExpression: >-
        'namespace ' + variables.there + ' has the controller of this cluster already, and a second installation would break the first. Uninstall the first one, or abandon the second by deleting namespace '
        + variables.here + '. Do not use "countersign uninstall kube" for the second, because that also removes the objects that both share'
---
# Source: countersign/templates/once.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-controller
  labels:
    app.kubernetes.io/name: countersign-controller
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  policyName: countersign-controller
  validationActions: [Deny]
  paramRef: {name: countersign-controller, parameterNotFoundAction: Allow}
