apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: secretsyncs.countersign.io
  labels:
    app.kubernetes.io/part-of: countersign
    countersign.io/keep: "true"
  annotations:
    # Raised with each change, by go test ./deploy -update: members replace an older definition by their own.
    countersign.io/revision: "4"
spec:
  group: countersign.io
  scope: Namespaced
  names: {kind: SecretSync, listKind: SecretSyncList, plural: secretsyncs, singular: secretsync}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Target, type: string, jsonPath: .spec.target}
        - {name: Account, type: string, jsonPath: .spec.serviceAccount}
        - {name: Status, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message', priority: 1}
      schema:
        openAPIV3Schema:
          description: Copies secrets into a Kubernetes Secret of this namespace, which protects them less (status.weaknesses). Followed only with the chart's value secretSync.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [serviceAccount, target, items]
              x-kubernetes-validations:
                - rule: "(has(self.type) ? self.type : 'Opaque') == (has(oldSelf.type) ? oldSelf.type : 'Opaque')"
                  message: the type cannot change. Create a new SecretSync instead
                - rule: "!has(self.type) || self.type != 'kubernetes.io/dockerconfigjson' || self.items.exists(i, i.key == '.dockerconfigjson')"
                  message: this type needs an item with the key .dockerconfigjson
                - rule: "!has(self.type) || self.type != 'kubernetes.io/tls' || self.items.exists(i, i.key == 'tls.crt') && self.items.exists(i, i.key == 'tls.key')"
                  message: this type needs items with the keys tls.crt and tls.key
              properties:
                serviceAccount:
                  description: The secrets are read as this service account of this namespace. Entries that select by a pod's own labels, owner, name or node do not count.
                  type: string
                  maxLength: 253
                  pattern: &name '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                target:
                  description: The name of the Secret. It must not exist yet, and is deleted with this resource.
                  type: string
                  maxLength: 253
                  pattern: *name
                  x-kubernetes-validations:
                    - rule: self == oldSelf
                      message: the target cannot change. Create a new SecretSync instead
                type:
                  description: The type of the Secret, by default Opaque.
                  type: string
                  maxLength: 64
                  enum: [Opaque, kubernetes.io/dockerconfigjson, kubernetes.io/tls]
                labels:
                  description: The labels of the Secret.
                  type: object
                  maxProperties: 64
                  additionalProperties: {type: string, maxLength: 63}
                annotations:
                  description: The annotations of the Secret.
                  type: object
                  maxProperties: 64
                  additionalProperties: {type: string, maxLength: 4096}
                items:
                  type: array
                  minItems: 1
                  maxItems: 64
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [key]
                  items:
                    type: object
                    required: [secret, key]
                    properties:
                      secret:
                        description: "NAME, or NAME#FIELD for one field of a value that is a JSON object."
                        type: string
                        minLength: 1
                        maxLength: 1024
                      key:
                        description: The key in the Secret.
                        type: string
                        maxLength: 253
                        pattern: '^\.?[A-Za-z0-9_-][A-Za-z0-9._-]*$'
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                targetUID: {type: string, description: The UID of the Secret that this resource made. No other is ever written.}
                synced:
                  description: The keys that the Secret has.
                  type: array
                  items:
                    type: object
                    properties:
                      secret: {type: string}
                      key: {type: string}
                      version: {type: integer, format: int64, minimum: 0}
                      expiresAt: {type: string}
                      receipt: {type: string, description: By this the members recognize the copy. It is not secret.}
                weaknesses:
                  description: What a secret loses by being copied into a Kubernetes Secret.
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
