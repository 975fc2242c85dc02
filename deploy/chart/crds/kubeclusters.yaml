apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: kubeclusters.countersign.io
  labels:
    app.kubernetes.io/part-of: countersign
    countersign.io/keep: "true"
  annotations:
    # Raised with each change, by go test ./deploy -update: members replace an older definition by their own.
    countersign.io/revision: "3"
spec:
  group: countersign.io
  scope: Cluster
  names: {kind: KubeCluster, listKind: KubeClusterList, plural: kubeclusters, singular: kubecluster}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Issuer, type: string, jsonPath: .spec.issuer}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message', priority: 1}
      schema:
        openAPIV3Schema:
          description: >-
            Another Kubernetes cluster whose pods have identities here, registered under this resource's name. Who may write this decides whom the trust
            domain believes.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [issuer, audience]
              x-kubernetes-validations:
                - rule: "!(has(self.jwks) && has(self.jwksURL))"
                  message: set jwks or jwksURL, not both
                - rule: has(self.jwks) || has(self.jwksURL) || (has(self.tokenReview) && self.tokenReview)
                  message: there is no way to verify this cluster's tokens. Set jwks, jwksURL, or tokenReview with kubeconfig
                - rule: "!(has(self.tokenReview) && self.tokenReview) || has(self.kubeconfig)"
                  message: tokenReview needs kubeconfig, a path on each member
                - rule: "!has(self.defaultID) || !has(self.noDefaultID) || !self.noDefaultID"
                  message: set defaultID or noDefaultID, not both
              properties:
                issuer: {type: string, minLength: 1, maxLength: 1024, description: The exact iss of the cluster's tokens.}
                otherIssuers:
                  description: Other iss values of the cluster's tokens, while its issuer changes.
                  type: array
                  maxItems: 7
                  x-kubernetes-list-type: set
                  items: {type: string, minLength: 1, maxLength: 1024}
                audience: {type: string, minLength: 1, maxLength: 253, description: What its pods' tokens must be meant for.}
                jwks: {type: string, maxLength: 262144, description: "Its JSON Web Key Set, held offline."}
                jwksURL: {type: string, maxLength: 2048, pattern: '^https://[^@#]+$'}
                caPEM: {type: string, maxLength: 65536, description: Trusted for jwksURL; the system's roots if left out.}
                kubeconfig:
                  description: Path of a kubeconfig on each member's disk. A Secret cannot be named here; mount it into the members.
                  type: string
                  maxLength: 1024
                  pattern: '^/.+$'
                tokenReview: {type: boolean}
                agentAccounts:
                  description: Service accounts whose pods may be node agents.
                  type: array
                  maxItems: 32
                  x-kubernetes-list-type: set
                  items: {type: string, maxLength: 320, pattern: '^[^/]+/[^/]+$'}
                defaultID:
                  description: Path of the ID of pods that no entry matches. It must carry the names that keep its pods apart from another cluster's.
                  type: string
                  maxLength: 1024
                  x-kubernetes-validations:
                    - rule: self.matches('^(/([A-Za-z0-9._-]|[{]k8s:(cluster|ns|sa|pod-name|pod-uid|node-name)[}])+)+$') && self.contains('{k8s:ns}') && self.contains('{k8s:sa}')
                      message: must be a path template with {k8s:ns} and {k8s:sa}, such as /k8s/{k8s:cluster}/ns/{k8s:ns}/sa/{k8s:sa}
                    - rule: "!self.matches('^/countersign(/|$)') && !self.matches('^/[{]')"
                      message: the path cannot start with a placeholder, or with the reserved segment /countersign
                noDefaultID: {type: boolean, description: Pods that no entry matches have no identity.}
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                lastError: {type: string}
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string}
                      status: {type: string}
                      reason: {type: string}
                      message: {type: string}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64}
