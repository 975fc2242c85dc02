apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: intentions.countersign.io
  labels:
    app.kubernetes.io/part-of: countersign
    countersign.io/keep: "true"
  annotations:
    # Raised with each change, by go test ./deploy -update: members replace an older definition by their own.
    countersign.io/revision: "2"
spec:
  group: countersign.io
  scope: Namespaced
  names: {kind: Intention, listKind: IntentionList, plural: intentions, singular: intention}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: From, type: string, jsonPath: .status.from}
        - {name: To, type: string, jsonPath: .status.to}
        - {name: Effect, type: string, jsonPath: .status.effect}
        - {name: Status, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Delivered, type: string, jsonPath: '.status.conditions[?(@.type=="Delivered")].status'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Rule, type: string, jsonPath: .status.rule, priority: 1}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message', priority: 1}
      schema:
        openAPIV3Schema:
          description: Who may call workloads of this namespace. Any deny that matches wins, else any allow, else the call is denied.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [from, to, action]
              properties:
                from:
                  description: The callers, by serviceAccount, namespace or both; or by spiffeID; or by trustDomain.
                  type: object
                  x-kubernetes-validations:
                    - rule: "[has(self.serviceAccount) || has(self.__namespace__), has(self.spiffeID), has(self.trustDomain)].exists_one(x, x)"
                      message: specify the callers in exactly one way. Use spiffeID, or trustDomain, or serviceAccount and/or namespace
                    - rule: "!has(self.cluster) || has(self.serviceAccount) || has(self.__namespace__)"
                      message: cluster requires serviceAccount or namespace
                  properties:
                    serviceAccount: &account
                      description: The default ID of this service account's pods. For an ID by a WorkloadIdentity or an entry, use spiffeID.
                      type: string
                      maxLength: 253
                      pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                    namespace: &namespace
                      description: The namespace of serviceAccount, by default the resource's own. Alone, it stands for all default IDs in it.
                      type: string
                      maxLength: 63
                      pattern: '^[a-z0-9]([a-z0-9-]*[a-z0-9])?$'
                    cluster:
                      description: The name under which the callers' kube cluster is registered; by default this one.
                      type: string
                      minLength: 1
                      maxLength: 253
                    spiffeID: &id
                      description: An exact SPIFFE ID, or whole path segments followed by /*.
                      type: string
                      maxLength: 2048
                      x-kubernetes-validations:
                        - rule: self.matches('^spiffe://[a-z0-9._-]+(/[A-Za-z0-9._-]+)*/([A-Za-z0-9._-]+|[*])$')
                          message: must be a SPIFFE ID (spiffe://example.org/web), or a prefix that ends in /* (spiffe://example.org/apps/shop/*)
                    trustDomain:
                      description: Every workload of this trust domain, such as partner.org.
                      type: string
                      maxLength: 255
                      pattern: '^[a-z0-9._-]+$'
                to:
                  description: The workloads that are called, by serviceAccount, namespace or spiffeID. They must belong to this resource's namespace.
                  type: object
                  x-kubernetes-validations:
                    - rule: (has(self.serviceAccount) || has(self.__namespace__)) != has(self.spiffeID)
                      message: specify the destination in exactly one way. Use spiffeID, or serviceAccount and/or namespace
                  properties:
                    serviceAccount: *account
                    namespace: *namespace
                    spiffeID: *id
                action: {type: string, enum: [allow, deny]}
                ports:
                  description: The program's own ports, behind its proxy. Left out, all.
                  type: array
                  minItems: 1
                  maxItems: 32
                  items: {type: integer, minimum: 1, maximum: 65535}
                http:
                  description: Requests that fit any of these. Left out, the rule is about whole connections.
                  type: array
                  minItems: 1
                  maxItems: 16
                  items:
                    type: object
                    minProperties: 1
                    properties:
                      method: {type: string, pattern: '^([A-Z][A-Z_-]{0,23}|[*])$'}
                      path:
                        description: Exact, or a prefix if it ends in /*.
                        type: string
                        maxLength: 2048
                        x-kubernetes-validations:
                          - rule: self.matches('^(/[^*]*|(/[^*]*)?/[*])$')
                            message: must be a path such as /orders, or a prefix that ends in /* (/orders/*)
                      headers:
                        description: All must be there. One without a value may have any. Rules are not secret.
                        type: array
                        minItems: 1
                        maxItems: 8
                        items:
                          type: object
                          required: [name]
                          properties:
                            name: {type: string, pattern: '^[A-Za-z0-9][A-Za-z0-9_.-]{0,127}$'}
                            value: {type: string, pattern: '\S', maxLength: 1024}
                shadow:
                  description: The rule is evaluated and counted, and enforces nothing.
                  type: boolean
                note: {type: string, maxLength: 512}
                expiresAt:
                  description: When the rule ends, such as 2030-01-31T18:00:00Z. The resource stays.
                  type: string
                  format: date-time
                  maxLength: 40
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                rule: {type: string, description: The rule's ID in commands and in the audit log.}
                revision: {type: integer, format: int64, minimum: 0}
                from: {type: string}
                to: {type: string}
                effect: {type: string, description: "Allows, Denies, Beaten, Shadow, Expired or None."}
                beatenBy:
                  description: IDs of denies that cover all that this rule would allow.
                  type: array
                  items: {type: string}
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
