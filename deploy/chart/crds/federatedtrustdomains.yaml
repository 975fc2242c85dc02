apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: federatedtrustdomains.countersign.io
  labels:
    app.kubernetes.io/part-of: countersign
    countersign.io/keep: "true"
  annotations:
    # Raised with each change, by go test ./deploy -update: members replace an older definition by their own.
    countersign.io/revision: "2"
spec:
  group: countersign.io
  scope: Cluster
  names: {kind: FederatedTrustDomain, listKind: FederatedTrustDomainList, plural: federatedtrustdomains, singular: federatedtrustdomain, shortNames: [ftd]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Trust domain, type: string, jsonPath: .spec.trustDomain}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Sequence, type: integer, jsonPath: .status.sequence}
        - {name: Refreshed, type: date, jsonPath: .status.lastRefresh}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message', priority: 1}
      schema:
        openAPIV3Schema:
          description: Another trust domain whose identities are verified here. Who may write this decides whom the trust domain believes.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [trustDomain, bundleEndpointURL, profile]
              x-kubernetes-validations:
                - rule: (self.profile == 'https_spiffe') == has(self.endpointSPIFFEID)
                  message: endpointSPIFFEID is required with profile https_spiffe, and is not allowed with other profiles
                - rule: self.profile != 'https_spiffe' || has(self.initialBundle)
                  message: profile https_spiffe needs initialBundle, the other trust domain's current bundle, to authenticate its bundle endpoint
                - rule: "!has(self.endpointSPIFFEID) || self.endpointSPIFFEID.startsWith('spiffe://' + self.trustDomain + '/')"
                  message: endpointSPIFFEID must be in the trust domain that is set in trustDomain
              properties:
                trustDomain:
                  type: string
                  minLength: 1
                  maxLength: 255
                  pattern: '^[a-z0-9._-]+$'
                  x-kubernetes-validations:
                    - {rule: self == oldSelf, message: trustDomain cannot be changed. Create a new FederatedTrustDomain instead}
                bundleEndpointURL: {type: string, maxLength: 2048, pattern: '^https://[^/@#]+[^@#]*$'}
                profile: {type: string, enum: [https_web, https_spiffe]}
                endpointSPIFFEID: {type: string, maxLength: 2048, pattern: '^spiffe://[a-z0-9._-]+/.+$'}
                initialBundle:
                  description: The partner's bundle in the SPIFFE format (JSON). It is pinned when it changes here, in place of what was fetched.
                  type: string
                  maxLength: 131072
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                sequence: {type: integer, format: int64}
                lastRefresh: {type: string, format: date-time}
                pinnedBundle: {type: string, description: SHA-256 of the initialBundle that was pinned last}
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
