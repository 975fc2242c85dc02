---
# Source: countersign/templates/networkpolicy.yaml
# What members ask of others is not restricted: API servers, keys, partners and collectors may be anywhere. Probes come from the node,
# which policies let through.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: countersign
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: countersign}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8443, protocol: TCP}]
      from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [countersign, countersign-agent]}
        - namespaceSelector: {}
---
# Source: countersign/templates/networkpolicy.yaml
# Nobody reaches an agent by the network, but who watches it. It reaches names, and members.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: countersign-agent
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: countersign-agent}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    # OpenShift's name servers listen on another port than their Service has, and that is what counts.
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
      to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: openshift-dns}
    - ports: [{port: 8443, protocol: TCP}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: countersign}
---
# Source: countersign/templates/members-pdb.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: countersign
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: countersign}
---
# Source: countersign/templates/agent.yaml
# No rights at the API server: the agent shows its token to members, and to nobody else.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign-agent
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
automountServiceAccountToken: false
---
# Source: countersign/templates/members-rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: countersign
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
automountServiceAccountToken: false
---
# Source: countersign/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-agent
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
rules: []
---
# Source: countersign/templates/members-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: countersign-members
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
rules:
  # Whose token is it?
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  # Is its pod still there; its labels, its namespace's labels, and its owner, for entries that name them (metadata only).
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [get, list, watch]
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [get, list, watch]
  # Whether a running pod's service account was recreated.
  - apiGroups: [""]
    resources: [serviceaccounts]
    verbs: [get]
  # The issuer and the keys of tokens.
  - nonResourceURLs: [/.well-known/openid-configuration, /openid/v1/jwks]
    verbs: [get]
  # Publishing the trust domain's bundle, as signer countersign.io/* and as no other.
  - apiGroups: [certificates.k8s.io]
    resources: [clustertrustbundles]
    verbs: [create, get, list, watch, update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: ["countersign.io/*"]
    verbs: [attest]
---
# Source: countersign/templates/agent.yaml
# It gives no right at the API server. Its subject says which namespace has the agents of this cluster, for once.yaml.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-agent
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-agent
subjects:
  - {kind: ServiceAccount, name: countersign-agent, namespace: countersign}
---
# Source: countersign/templates/members-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: countersign-members
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: countersign-members
subjects:
  - {kind: ServiceAccount, name: countersign, namespace: countersign}
---
# Source: countersign/templates/members-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: countersign-members
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
rules:
  # Publishing the bundle here: creating cannot be restricted to a name.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [countersign-bundle]
    verbs: [get, list, watch, update]
  # Whether a member that ends is to leave the cluster. Without a name: kustomize would take that for the ConfigMap's.
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get]
---
# Source: countersign/templates/members-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: countersign-members
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: countersign-members
subjects:
  - {kind: ServiceAccount, name: countersign, namespace: countersign}
---
# Source: countersign/templates/members-services.yaml
# For members among themselves: every pod by its name, ready or not, for they become ready by reaching each other.
apiVersion: v1
kind: Service
metadata:
  name: countersign-members
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: countersign
  ports:
    - {name: tls, port: 8443, targetPort: tls}
---
# Source: countersign/templates/members-services.yaml
# For agents and agentless pods: those that can issue now.
apiVersion: v1
kind: Service
metadata:
  name: countersign
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: countersign
  ports:
    - {name: tls, port: 8443, targetPort: tls}
---
# Source: countersign/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: countersign-agent
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: countersign-agent}
  updateStrategy:
    type: RollingUpdate
    # Never two agents on one node: they would fight for the socket. Streams of pods break for the moment in between, their SVIDs last.
    rollingUpdate: {maxUnavailable: 10%, maxSurge: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: countersign-agent
      annotations:
        kubectl.kubernetes.io/default-container: countersign-agent
        checksum/config: d88f38b2d66ad764586f4e97a69cbbfac792a5d9d2764450299cd2590088ad9c
    spec:
      serviceAccountName: countersign-agent
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostPID: true
      priorityClassName: "system-node-critical"
      terminationGracePeriodSeconds: 30
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: eks.amazonaws.com/compute-type
                operator: NotIn
                values:
                - fargate
              - key: type
                operator: NotIn
                values:
                - virtual-kubelet
      tolerations:
      - operator: Exists
      containers:
        - name: countersign-agent
          image: countersign.io/countersign-agent:0.12.0-dev
          imagePullPolicy: IfNotPresent
          args: [run, -c, /etc/countersign/agent.yaml]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: health, containerPort: 8081}
          startupProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: health}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 200m
              memory: 32Mi
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            # A mount that the agent makes reaches the pods' folders on the host by Bidirectional propagation, which Kubernetes allows
            # to privileged containers only.
            privileged: true
          volumeMounts:
            - {name: config, mountPath: /etc/countersign, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/countersign.io, readOnly: true}
            - {name: run, mountPath: /run/countersign}
            - {name: run-private, mountPath: /run/countersign-agent}
            - {name: plugin, mountPath: /var/lib/kubelet/plugins/csi.countersign.io}
            - {name: registration, mountPath: /var/lib/kubelet/plugins_registry}
            - {name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional}
      volumes:
        - name: config
          configMap: {name: countersign-agent}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: "countersign", expirationSeconds: 600}
              # Made by the members once there is an authority. Until then the kubelet holds this pod back.
              - configMap: {name: countersign-bundle}
        # The node's socket. Other pods may mount this directory.
        - name: run
          hostPath: {path: /run/countersign, type: DirectoryOrCreate}
        # On the host's tmpfs: the keys that must outlive a restart of the agent, and pods' volumes.
        - name: run-private
          hostPath: {path: /run/countersign-agent, type: DirectoryOrCreate}
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/csi.countersign.io, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - name: pods
          hostPath: {path: /var/lib/kubelet/pods, type: Directory}
---
# Source: countersign/templates/members.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: countersign
  namespace: countersign
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  replicas: 3
  serviceName: countersign-members
  selector:
    matchLabels: {app.kubernetes.io/name: countersign}
  # All at once at the start: the first begins the cluster, the others join it. Upgrades go one by one all the same.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  # A member counts as upgraded once it has been ready for so long: it has caught up, and its agents are back.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: countersign
      annotations:
        kubectl.kubernetes.io/default-container: countersign
        checksum/config: f0f290d0c66fd9aa1aa3f160f561dbd413aea3e52a2f7faa76d6adf7e9ab00e6
    spec:
      serviceAccountName: countersign
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: "system-cluster-critical"
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Once only: a later chmod would let the group into the data folder, and the member would refuse it.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/name: countersign
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/name: countersign
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: countersign
          image: countersign.io/countersign:0.12.0-dev
          imagePullPolicy: IfNotPresent
          args: [server, run, -c, /etc/countersign/server.yaml]
          ports:
            - {name: tls, containerPort: 8443}
            - {name: health, containerPort: 8080}
          startupProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Patient with one that was ready: during an upgrade, Kubernetes from 1.37 on replaces every old pod that is not, whatever the
          # others do. A member that may not issue says so to whoever asks, and they ask another.
          readinessProbe:
            httpGet: {path: /ready, port: health}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 15
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: config, mountPath: /etc/countersign, readOnly: true}
            # The member makes data/ in it, for itself alone: the volume's own root is for fsGroup.
            - {name: data, mountPath: /var/lib/countersign}
            # The member makes countersign-member/ in it for the admin socket: an emptyDir itself is everybody's to write.
            - {name: run, mountPath: /run}
            - {name: join, mountPath: /var/run/secrets/countersign.io/join, readOnly: true}
            - {name: seal-key, mountPath: /etc/countersign-seal/key, subPath: key, readOnly: true}
      volumes:
        - name: config
          configMap: {name: countersign}
        - name: run
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: join
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: countersign-member, expirationSeconds: 600}
        - name: seal-key
          secret: {secretName: "countersign-seal", defaultMode: 0400, items: [{key: key, path: key}]}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
---
# Source: countersign/templates/csidriver.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.countersign.io
  labels:
    app.kubernetes.io/name: countersign-agent
    # For clusters that judge inline volumes by it (OpenShift): restricted pods may have this one.
    security.openshift.io/csi-ephemeral-volume-profile: restricted
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  volumeLifecycleModes: [Ephemeral]
  attachRequired: false
  podInfoOnMount: true
  # The pod's own token, handed over at the mount and again before it ends.
  tokenRequests:
    - audience: "countersign"
      expirationSeconds: 3600
  requiresRepublish: true
  # The driver itself gives files to the pod's fsGroup.
  fsGroupPolicy: None
  storageCapacity: false
---
# Source: countersign/templates/once.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-members
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding}
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [statefulsets], resourceNames: [countersign]}
      - {apiGroups: [rbac.authorization.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [clusterrolebindings, clusterroles], resourceNames: [countersign-members]}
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
        'namespace ' + variables.there + ' has the members of this cluster already, and a second installation would break the first. Uninstall the first one, or abandon the second by deleting namespace '
        + variables.here + '. Do not use "countersign uninstall kube" for the second, because that also removes the objects that both share'
---
# Source: countersign/templates/once.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-agent
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding}
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [daemonsets], resourceNames: [countersign-agent]}
      - {apiGroups: [rbac.authorization.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [clusterrolebindings, clusterroles], resourceNames: [countersign-agent]}
      - {apiGroups: [storage.k8s.io], apiVersions: [v1], operations: [UPDATE], resources: [csidrivers], resourceNames: [csi.countersign.io]}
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
        'namespace ' + variables.there + ' has the agents of this cluster already, and a second installation would break the first. Uninstall the first one, or abandon the second by deleting namespace '
        + variables.here + '. Do not use "countersign uninstall kube" for the second, because that also removes the objects that both share'
---
# Source: countersign/templates/strict.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-strict
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
    namespaceSelector:
      matchExpressions:
        - {key: countersign.io/mesh, operator: Exists}
        # Proxies take a mistyped value for strict too.
        - {key: countersign.io/mesh, operator: NotIn, values: [permissive]}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: ["countersign", kube-system]}
  validations:
    - expression: >-
        object.metadata.?annotations[?'countersign.io/inject'].orValue('') == 'false'
        || object.spec.?hostNetwork.orValue(false)
        || object.spec.?os.?name.orValue('') == 'windows' || object.spec.?nodeSelector[?'kubernetes.io/os'].orValue('') == 'windows'
        || object.metadata.?annotations[?'kubernetes.io/config.mirror'].hasValue()
        || object.spec.?initContainers.orValue([]).exists(c, c.?name.orValue('') == 'countersign-proxy')
      reason: Forbidden
      messageExpression: >-
        'this pod has no Countersign proxy, so it would accept plaintext in the strict namespace ' + request.namespace
        + '. The webhook that adds the proxy is missing. To restore it, install the chart with mesh.enabled=true.'
        + ' To take the namespace out of the mesh instead, run: kubectl label namespace ' + request.namespace + ' countersign.io/mesh-'
---
# Source: countersign/templates/trustdomain.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-trust-domain
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  failurePolicy: Ignore
  matchConstraints:
    objectSelector:
      matchExpressions: [{key: countersign.io/trust-domain-hash, operator: Exists}]
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [configmaps, serviceaccounts, services]}
      - apiGroups: [apps, networking.k8s.io, policy, rbac.authorization.k8s.io, storage.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: ["*"]
  variables:
    - {name: before, expression: "oldObject.metadata.?labels[?'countersign.io/trust-domain-hash'].orValue('')"}
    - {name: after, expression: "object.metadata.?labels[?'countersign.io/trust-domain-hash'].orValue('')"}
  validations:
    - expression: variables.before == '' || variables.after == '' || variables.before == variables.after
      reason: Forbidden
      message: >-
        this object belongs to an installation with another trust domain, which the change would break. Correct trustDomain, or
        uninstall first. If the installed trust domain is the wrong one, turn this check off: kubectl delete validatingadmissionpolicybinding countersign-trust-domain
---
# Source: countersign/templates/once.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-members
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  policyName: countersign-members
  validationActions: [Deny]
  paramRef: {name: countersign-members, parameterNotFoundAction: Allow}
---
# Source: countersign/templates/once.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-agent
  labels:
    app.kubernetes.io/name: countersign-agent
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  policyName: countersign-agent
  validationActions: [Deny]
  paramRef: {name: countersign-agent, parameterNotFoundAction: Allow}
---
# Source: countersign/templates/strict.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-strict
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  policyName: countersign-strict
  validationActions: [Deny]
---
# Source: countersign/templates/trustdomain.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-trust-domain
  labels:
    app.kubernetes.io/name: countersign
    app.kubernetes.io/part-of: countersign
    app.kubernetes.io/instance: countersign
    app.kubernetes.io/version: "0.12.0-dev"
    helm.sh/chart: countersign-0.12.0-dev
spec:
  policyName: countersign-trust-domain
  validationActions: [Deny]
---
# What a printed installation must not take along when the same output is handed to kubectl delete: the namespace, with the CA's volumes, and
# the definitions, with every resource. The label is the way out. Policies cannot guard policies, so the finalizers are what keeps these two in
# force: they are marked as being deleted, and hold. kubectl does not wait for them, since it ends with the refusal.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: countersign-keep
  labels: {app.kubernetes.io/part-of: countersign}
  finalizers: [countersign.io/keep]
spec:
  failurePolicy: Fail
  matchConstraints:
    objectSelector: {matchLabels: {countersign.io/keep: "true"}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [namespaces]}
      - {apiGroups: [apiextensions.k8s.io], apiVersions: [v1], operations: [DELETE], resources: [customresourcedefinitions]}
  validations:
    - expression: "false"
      reason: Forbidden
      messageExpression: >-
        (request.resource.resource == 'namespaces' ? 'deleting this namespace and its volumes would permanently destroy the Countersign CA' : 'deleting this CRD would also delete every resource of its kind')
        + '. To uninstall and keep the data, delete only the objects that "countersign uninstall kube" prints.'
        + ' To delete this object too, first run: kubectl label ' + request.resource.resource + ' ' + oldObject.metadata.name + ' countersign.io/keep-'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: countersign-keep
  labels: {app.kubernetes.io/part-of: countersign}
  finalizers: [countersign.io/keep]
spec:
  policyName: countersign-keep
  validationActions: [Deny]
