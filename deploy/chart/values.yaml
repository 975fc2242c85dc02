# Every value, with its default. docs/install/kubernetes-options.md explains those that need more than a line; values.schema.json checks them.

# The trust domain, such as example.org: the first part of every identity. Needed. It cannot be changed later.
trustDomain: ""

# Where the seal key is, which encrypts the members' data (docs/operate/sealing.md#on-kubernetes). Members need one of these two
# values, or members.config.seal.key.
seal:
  # Secret whose item "key" is the members' seal key: 32 random bytes. You create it, and keep a copy outside the cluster
  keySecret: ""
  # true: each member keeps its seal key on its data volume, so a copy of that volume gives away the CA and all secrets
  onVolume: false

# The name by which the members know this Kubernetes cluster. Each cluster that one trust domain serves has another.
cluster: main

# The audience of pods' and agents' tokens. The members register their Kubernetes cluster with it once: a later change also needs
# "countersign kube add --replace --audience".
audience: countersign

# For the condition of a chart that has this one as a dependency.
enabled: true

# The namespace to install into; empty: the release's.
namespaceOverride: ""

# Labels of all objects and pods.
commonLabels: {}

# How many old revisions each workload keeps; null: the default of Kubernetes.
revisionHistoryLimit: null

image:
  # REGISTRY/countersign and REGISTRY/countersign-agent are the images
  registry: countersign.io
  # default: the chart's appVersion
  tag: ""
  pullPolicy: IfNotPresent
  # names of Secrets, in the release's namespace and in each namespace of the mesh (docs/install/kubernetes-options.md#from-a-private-registry)
  pullSecrets: []

# text or json, on standard error
logFormat: json

# OpenTelemetry traces of members and agents (docs/operate/monitoring.md#traces-and-logs).
traces:
  # the collector's URL for OTLP over HTTP, such as http://otel-collector.monitoring.svc:4318; empty: no traces
  endpoint: ""
  # the share of calls that begin a trace, 0 to 1
  sampleRatio: 0.01
  # ConfigMap whose item "ca.crt" verifies the collector; empty: the image's roots
  caConfigMap: ""
  # Secret whose item "headers" has one "Name: value" a line for the collector; empty: none
  headersSecret: ""

members:
  # false: this cluster has agents only, of members elsewhere (agent.servers)
  enabled: true
  # an odd number; 3 survive the loss of one, 5 that of two
  replicas: 3
  # a whole reference, such as REGISTRY/REPO@sha256:..., instead of image.registry and image.tag
  image: ""
  # more of server.yaml (docs/reference/settings.md), over what the chart sets, such as {x509_ttl: 30m}
  config: {}
  # keep the feature level after an upgrade until countersign cluster finish-upgrade, instead of for seven days
  holdLevel: false
  # ID of pods that no entry matches: a path template, or none; empty: /ns/{k8s:ns}/sa/{k8s:sa}, but none with spire.enabled.
  # A template counts only when the members first register the cluster
  defaultID: ""
  # service accounts whose pods may be node agents, namespace/name; empty: the chart's own agents
  agentAccounts: []
  # IP addresses or CIDR ranges of load balancers and NAT gateways through which many clients reach the members
  sharedAddresses: []
  storage:
    size: 8Gi
    # empty: the cluster's default class
    className: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  priorityClassName: system-cluster-critical
  # required: never two members on one node; preferred: if it can be helped
  antiAffinity: required
  nodeSelector: {}
  tolerations: []
  # as in a pod; adds to antiAffinity
  affinity: {}
  # as in a pod; []: over zones, if possible
  topologySpreadConstraints: []
  schedulerName: ""
  runtimeClassName: ""
  dnsPolicy: ""
  dnsConfig: {}
  hostAliases: []
  # of the StatefulSet
  workloadAnnotations: {}
  # of the pods
  annotations: {}
  # of the pods, such as azure.workload.identity/use: "true"
  labels: {}
  # of the service account, such as a cloud's role for its KMS
  serviceAccountAnnotations: {}
  # more environment of the container, as in a pod: [{name: ..., value: ...}]
  env: []
  # more volumes of the pods, as in a pod
  volumes: []
  # where the container has them
  volumeMounts: []
  # containers that run before it, as in a pod, and with restartPolicy: Always beside it
  initContainers: []

# Services by which the members are reached from outside this cluster (docs/install/joined-clusters.md). A load balancer must not end TLS.
expose:
  members:
    # the Service countersign-external, port 8443: for the agents of other clusters and machines, and for admins
    enabled: false
    # LoadBalancer, NodePort or ClusterIP
    type: LoadBalancer
    # 0: any
    nodePort: 0
    # Local keeps the callers' addresses; with Cluster, list the nodes in members.sharedAddresses
    externalTrafficPolicy: Cluster
    # address ranges of the callers; [] is everybody
    loadBalancerSourceRanges: []
    # such as those that ask for an internal load balancer, or a DNS name
    annotations: {}
    # whom the NetworkPolicy admits: NetworkPolicyPeers; [] is everybody
    from: []
  federation:
    # the Service countersign-federation, and the members' public.listen behind it (docs/access/federation.md)
    enabled: false
    # https://HOST[:PORT] by which partners reach it; the Service has that port. Needed
    url: ""
    # these six as for members
    type: LoadBalancer
    nodePort: 0
    externalTrafficPolicy: Cluster
    loadBalancerSourceRanges: []
    annotations: {}
    from: []
  vaultAPI:
    # the Service countersign-vault-external, for Vault's clients outside this cluster; needs vaultAPI.tlsSecret
    enabled: false
    # the port in the clients' VAULT_ADDR
    port: 8200
    # these six as for members
    type: LoadBalancer
    nodePort: 0
    externalTrafficPolicy: Cluster
    loadBalancerSourceRanges: []
    annotations: {}
    from: []

# For a cluster without members: an account with which they watch its pods. "countersign kube join" sets this.
joined: false
# With joined: how long the members' token for that account lasts, and so how long either side may be switched off. 14 days.
joinedTokenSeconds: 1209600

# Backups, which each member makes by itself.
backup:
  # where: a volume that all members can have at once, as in a pod, such as {persistentVolumeClaim: {claimName: countersign-backup}}; empty: no backups
  volume: {}
  # or a bucket: s3://BUCKET/PREFIX?endpoint=https://HOST&region=REGION
  url: ""
  # Secret whose item "credentials" is for the bucket: aws_access_key_id and aws_secret_access_key below [default]; empty: those of members.env
  credentialsSecret: ""
  # between two of one member
  every: 24h
  # how many of each member
  keep: 7
  # Secret whose item "key" opens them: 32 random bytes, and not those of seal.keySecret; empty: the KMS or HSM of members.config.backup.key, or of members.config.seal.key
  keySecret: ""
  # newest, or the name of one: the first member brings the cluster back from it where it would begin a new one
  restore: ""

# Where the trust domain's bundle is published, beside ConfigMap countersign-bundle in the release's namespace.
bundle:
  # label selector of namespaces that get the ConfigMap too, such as countersign.io/bundle=true; empty: none
  namespaces: ""
  # auto: as a ClusterTrustBundle where the API server has those; off
  clusterTrustBundle: auto

# An ACME server on every member, for cert-manager, Caddy and other ACME clients (docs/identities/acme.md).
acme:
  enabled: false
  # how clients reach the Service countersign-acme; empty: https://countersign-acme.NAMESPACE.svc
  url: ""
  # of that Service: ClusterIP, NodePort or LoadBalancer; its port is 443
  serviceType: ClusterIP
  # who reaches it: NetworkPolicyPeers; [] is everybody
  from: []

# The port for Vault's clients (docs/secrets/vault-api.md). Its other settings go under members.config.vault_api.
vaultAPI:
  # Secret whose items "tls.crt" and "tls.key" are for the name that clients dial. It opens port 8200, and the Service countersign-vault; empty: closed
  tlsSecret: ""
  # who reaches the port: NetworkPolicyPeers; [] is every pod of this cluster
  from: []

# Whether the members follow the resources WorkloadIdentity, Intention, FederatedTrustDomain and KubeCluster.
resources: false

# The common name templates and IP ranges that a WorkloadIdentity may ask for, such as "app_{k8s:ns}_{k8s:sa}" and 10.96.0.0/16.
subjects: []

# Whether the members, or the controller in a cluster without them, follow the resource SecretSync. They may then write Secrets in every namespace; guard limits which.
secretSync: false

# Whether the members sign PodCertificateRequests for signer countersign.io/svid, so that the kubelet gives pods their SVIDs. Needs Kubernetes 1.37, or feature gates.
podCertificates: false

# For pods and resources that were written for SPIRE (docs/migrate/from-spire.md#moving-from-spire-on-kubernetes).
spire:
  # serve the driver csi.spiffe.io, SPIRE's socket names and SDS without the header, and follow ClusterSPIFFEID,
  # ClusterStaticEntry and ClusterFederatedTrustDomain
  enabled: false
  # of the resources to follow; null: helm install and helm upgrade take the one class that the ClusterSPIFFEIDs have, and
  # rendering without a cluster follows those without a class
  className: null
  # also follow the resources without a class
  watchClassless: false
  # SPIRE's name of this cluster, for templates and node aliases; empty: cluster
  clusterName: ""
  # the DNS suffix of Services
  clusterDomain: cluster.local
  # regular expressions; no ClusterSPIFFEID applies in a namespace whose name contains a match
  ignoreNamespaces: [kube-system, kube-public, local-path-storage, openshift-.*, ibm-.*]
  # the machines that the parent of a ClusterStaticEntry stands for, each SPIFFE-ID=SELECTOR,SELECTOR
  parents: []
  # whether all of SPIRE's agents in a cluster match the agent_ns and agent_sa of its node aliases, as with one DaemonSet
  ignoreAgentAccount: false
  # where pods mount SPIRE's socket from the node: agents serve these too, and a webhook gives those pods a token; needs agent.hostPID
  hostSockets: [/run/spire/agent-sockets/spire-agent.sock, /run/spire/sockets/agent.sock]
  # whether the CSIDriver object csi.spiffe.io belongs to this release; false: it is SPIRE's, and you edit it
  csiDriver: false

# For a cluster that the members do not live in (members.enabled: false): countersign controller run, which follows those resources there.
controller:
  enabled: false
  # one works, the others wait
  replicas: 2
  # host:port of members; empty: agent.servers
  members: []
  # which of its SPIFFE IDs it has towards them, if entries give it several; empty: the first
  spiffeID: ""
  # a whole reference, as above
  image: ""
  resources:
    requests: {cpu: 20m, memory: 64Mi}
    limits: {memory: 512Mi}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  # as in a pod; adds to a preference for different nodes
  affinity: {}
  # as in a pod
  topologySpreadConstraints: []
  schedulerName: ""
  runtimeClassName: ""
  dnsPolicy: ""
  dnsConfig: {}
  hostAliases: []
  # of the Deployment
  workloadAnnotations: {}
  # of the pods
  annotations: {}
  # of the pods
  labels: {}
  # of the service account
  serviceAccountAnnotations: {}
  # these four as for members
  env: []
  volumes: []
  volumeMounts: []
  initContainers: []

agent:
  enabled: true
  # host:port of members; empty: this release's
  servers: []
  # sha256:HEX of the CA's public key ("countersign bundle show"), to know the members by; empty: by ConfigMap countersign-bundle
  caPin: ""
  # a whole reference, as above
  image: ""
  # more of agent.yaml (docs/reference/settings.md), over what the chart sets
  config: {}
  # whether processes are known by their PID: needed for the shared socket and for processes outside of pods, not for CSI volumes
  hostPID: true
  csi:
    enabled: true
    # the kubelet's root directory
    kubeletDir: /var/lib/kubelet
    # how long the tokens last that the kubelet hands over, in seconds, from 600
    tokenSeconds: 3600
  # on a full node the CPU request is all that the agent gets, and every starting pod waits for it
  resources:
    requests: {cpu: 200m, memory: 32Mi}
    limits: {memory: 256Mi}
  priorityClassName: system-node-critical
  # how many nodes' agents are replaced at once in an upgrade
  maxUnavailable: 10%
  nodeSelector: {}
  # every node, unless said otherwise
  tolerations: [{operator: Exists}]
  # as in a pod, such as to avoid nodes on which no agent can start; those of Fargate and virtual kubelets are always avoided
  affinity: {}
  runtimeClassName: ""
  dnsPolicy: ""
  dnsConfig: {}
  hostAliases: []
  # of the DaemonSet
  workloadAnnotations: {}
  # of the pods
  annotations: {}
  # of the pods, such as azure.workload.identity/use: "true"
  labels: {}
  # of the service account, such as a cloud's role for its KMS
  serviceAccountAnnotations: {}
  # more environment of the container, as in a pod: [{name: ..., value: ...}]
  env: []
  # more volumes of the pods, as in a pod
  volumes: []
  # where the container has them
  volumeMounts: []
  # containers that run before it, as in a pod, and with restartPolicy: Always beside it
  initContainers: []

mesh:
  # whether pods of namespaces with the label countersign.io/mesh get a proxy (docs/access/mesh.md); needs agent.csi.enabled and agent.hostPID.
  # null means off, but only false turns off a mesh that labelled namespaces use
  enabled: null
  proxy:
    # of the container that each pod gets, whose image is the agent's; the annotation countersign.io/proxy-resources overrides them
    resources:
      requests: {cpu: 100m, memory: 32Mi}
      limits: {memory: 256Mi}
    # names of Secrets that are added to each pod's imagePullSecrets, and must exist in the pod's own namespace; default: image.pullSecrets
    pullSecrets: []
    # SPIFFE IDs that may read who calls whom from each proxy, such as Prometheus's; with monitoring.enabled, proxies are then scraped
    metricsReaders: []
  webhook:
    # in the pods that serve it; firewalls usually let the API server reach this one, because kubelets have it
    port: 10250
    # who reaches it: NetworkPolicyPeers that cover the API servers, to which the chart adds the konnectivity pods of GKE and AKS; [] is everybody
    from: []
    # of the MutatingWebhookConfiguration
    configurationAnnotations: {}
    # whether pods of its own serve it on their nodes' network, for an API server that cannot reach pods; needs another port.
    # The values below are for those pods
    hostNetwork: false
    # each needs its own node
    replicas: 2
    resources:
      requests: {cpu: 20m, memory: 64Mi}
      limits: {memory: 512Mi}
    priorityClassName: ""
    nodeSelector: {}
    tolerations: []
    # as in a pod
    affinity: {}
    # as in a pod
    topologySpreadConstraints: []
    schedulerName: ""
    runtimeClassName: ""
    dnsPolicy: ""
    dnsConfig: {}
    hostAliases: []
    # of the Deployment
    workloadAnnotations: {}
    # of the pods
    annotations: {}
    # of the pods
    labels: {}
  gateway:
    # whether other clusters can call exported services
    enabled: false
    replicas: 2
    service:
      # LoadBalancer, NodePort or ClusterIP; its port is 8443
      type: LoadBalancer
      # 0: any
      nodePort: 0
      # address ranges of the other clusters; [] is everybody
      loadBalancerSourceRanges: []
      # such as those that ask for an internal load balancer, which must not end TLS
      annotations: {}
    resources:
      requests: {cpu: 20m, memory: 32Mi}
      limits: {memory: 256Mi}
    priorityClassName: ""
    nodeSelector: {}
    tolerations: []
    # as in a pod; adds to a preference for different nodes
    affinity: {}
    # as in a pod
    topologySpreadConstraints: []
    schedulerName: ""
    runtimeClassName: ""
    dnsPolicy: ""
    dnsConfig: {}
    hostAliases: []
    # of the Deployment
    workloadAnnotations: {}
    # of the pods
    annotations: {}
    # of the pods
    labels: {}
    # of the service account
    serviceAccountAnnotations: {}
    # these four as for members
    env: []
    volumes: []
    volumeMounts: []
    initContainers: []

networkPolicy:
  enabled: true
  # who reaches the members' port 8443 beside members and agents: NetworkPolicyPeers. The default is every pod of this cluster, for
  # agentless pods and sidecars; [] is nobody.
  clients: [{namespaceSelector: {}}]
  # more ingress rules of the members
  extraIngress: []

# Rights to the SecurityContextConstraints that the pods need on OpenShift. Helm finds out by itself where it is one.
openshift: false

# Whether helm install first checks the storage classes of EKS, the nodes of kind and k3s, and the restrictions of GKE Autopilot.
# null means that it checks unless the namespace already exists or this is a subchart.
preflight: null

# Whether the chart has ResourceQuotas for the system priority classes that it uses. GKE creates no such pod without one.
# null means on GKE, unless the namespace has another quota for the class. Set true to render for GKE with helm template.
priorityQuota: null

# Admission policies by which the API server refuses a second installation of the same parts, which would break the first,
# deleting the members' namespace, a change of trustDomain, edits of a WorkloadIdentity that would take from pods the ID that
# they have, a mistyped label countersign.io/mesh, a pod without a proxy in a strict namespace,
# and any change that the mesh's webhook makes to its own configuration beyond the certificates.
guard: true

# For Prometheus: /metrics of members (port 8080) and agents (8081).
monitoring:
  # a ServiceMonitor and a PodMonitor, for the Prometheus operator, whose CRDs must be there
  enabled: false
  # a PrometheusRule with the recording rules and alerts, for the same operator (docs/operate/monitoring.md#dashboards-and-alerts)
  rules: false
  # the address of the runbooks' page, such as https://manual.example.org/docs/RUNBOOKS.html; each alert then gets a
  # runbook_url, which adds the alert's anchor
  runbookBaseURL: ""
  # six Grafana dashboards, as ConfigMaps with the label grafana_dashboard, by which Grafana's sidecar finds them
  dashboards: false
  # labels of all these, such as {release: prometheus}: what the operator selects them by
  labels: {}
  # between two scrapes
  interval: 30s
  # who may scrape (and reach /live and /ready): NetworkPolicyPeers; [] is nobody
  from: []

# The pod of helm test.
test:
  resources: {}
  nodeSelector: {}
  tolerations: []
  # as in a pod
  affinity: {}
  # of the pod
  annotations: {}
  # of the pod
  labels: {}
