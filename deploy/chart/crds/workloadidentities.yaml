apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: workloadidentities.countersign.io
  labels:
    app.kubernetes.io/part-of: countersign
    countersign.io/keep: "true"
  annotations:
    # Raised with each change, by go test ./deploy -update: members replace an older definition by their own.
    countersign.io/revision: "4"
spec:
  group: countersign.io
  scope: Cluster
  names: {kind: WorkloadIdentity, listKind: WorkloadIdentityList, plural: workloadidentities, singular: workloadidentity, shortNames: [wid]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: ID, type: string, jsonPath: .spec.spiffeIDTemplate}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Pods, type: integer, jsonPath: .status.podsMatched}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message', priority: 1}
      schema:
        openAPIV3Schema:
          description: Which pods of this cluster get which SPIFFE ID, by their labels and those of their namespace.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [spiffeIDTemplate]
              x-kubernetes-validations:
                - rule: >-
                    (has(self.podSelector) && ((has(self.podSelector.matchLabels) && size(self.podSelector.matchLabels) > 0)
                    || (has(self.podSelector.matchExpressions) && size(self.podSelector.matchExpressions) > 0)))
                    || (has(self.namespaceSelector) && ((has(self.namespaceSelector.matchLabels) && size(self.namespaceSelector.matchLabels) > 0)
                    || (has(self.namespaceSelector.matchExpressions) && size(self.namespaceSelector.matchExpressions) > 0)))
                  message: podSelector and namespaceSelector are both empty, which would match every pod in the cluster. Set at least one of them
                - rule: >-
                    self.spiffeIDTemplate.contains('{k8s:ns}') || (has(self.namespaceSelector)
                    && ((has(self.namespaceSelector.matchLabels) && 'kubernetes.io/metadata.name' in self.namespaceSelector.matchLabels)
                    || (has(self.namespaceSelector.matchExpressions) && self.namespaceSelector.matchExpressions.exists(e,
                    e.key == 'kubernetes.io/metadata.name' && e.operator == 'In' && has(e.values) && size(e.values) == 1))))
                  message: >-
                    pods in different namespaces could get the same SPIFFE ID. Add {k8s:ns} to spiffeIDTemplate, or make namespaceSelector
                    select exactly one namespace by the label kubernetes.io/metadata.name
                - rule: >-
                    !self.spiffeIDTemplate.matches('^spiffe://[^/]+/ns/') || self.spiffeIDTemplate.matches('^spiffe://[^/]+/ns/[^/]+/sa/[{]k8s:sa[}](/|$)')
                  message: this path under /ns/ could give a pod the ID of another service account. Start it with /ns/{k8s:ns}/sa/{k8s:sa}, or use another prefix
              properties:
                podSelector:
                  description: Labels of the pods. Both parts must fit.
                  type: object
                  properties: &selector
                    matchLabels:
                      type: object
                      maxProperties: 16
                      additionalProperties: {type: string, maxLength: 63}
                    matchExpressions:
                      type: array
                      maxItems: 8
                      items:
                        type: object
                        required: [key, operator]
                        x-kubernetes-validations:
                          - rule: self.operator in ['In', 'Exists']
                            message: operator must be In or Exists. NotIn and DoesNotExist are not supported, because anyone could match them by leaving out a label
                          - rule: (self.operator == 'In') == (has(self.values) && size(self.values) > 0)
                            message: values is required with the operator In, and must be empty otherwise
                        properties:
                          key: {type: string, minLength: 1, maxLength: 317}
                          operator: {type: string, maxLength: 16}
                          values:
                            type: array
                            maxItems: 16
                            items: {type: string, maxLength: 63}
                namespaceSelector:
                  description: Labels of the pods' namespaces. kubernetes.io/metadata.name is the namespace's name.
                  type: object
                  properties: *selector
                spiffeIDTemplate:
                  description: The ID, with placeholders such as {k8s:ns} and {k8s:sa}, each within one path segment.
                  type: string
                  maxLength: 1024
                  x-kubernetes-validations:
                    - rule: self.matches('^spiffe://[a-z0-9._-]+(/([A-Za-z0-9._-]|[{]k8s:(cluster|ns|sa|pod-name|pod-uid|node-name)[}])+)+$')
                      message: >-
                        must have the form spiffe://TRUST-DOMAIN/PATH, with path segments of letters, digits, '.', '-' and '_'. The valid placeholders are {k8s:cluster},
                        {k8s:ns}, {k8s:sa}, {k8s:pod-name}, {k8s:pod-uid} and {k8s:node-name}
                    - rule: "!self.matches('^spiffe://[^/]+/countersign(/|$)')"
                      message: paths under /countersign are reserved for Countersign. Choose another path
                    - rule: "!self.matches('^spiffe://[^/]+/[{]')"
                      message: >-
                        the first path segment cannot start with a placeholder, which could expand to a reserved path or an admin's ID. Add a fixed prefix, such as /apps
                    - rule: "!self.matches('[}][^/_]*[{]')"
                      message: two placeholders in one path segment need '_' between them, or different workloads could have the same ID
                keepDefaultID:
                  description: >-
                    Pods keep the ID that they have without this resource, before (First) or after (Last) this one; left out, this one takes its place.
                    Programs take the first unless they are told otherwise.
                  type: string
                  enum: [First, Last]
                x509TTL: &ttl
                  description: Lifetime of SVIDs, such as 30m; the trust domain's default if left out.
                  type: string
                  maxLength: 16
                  x-kubernetes-validations:
                    - rule: self.matches('^([0-9]+(h|m|s))+$') && duration(self) >= duration('5s') && duration(self) <= duration('24h')
                      message: must be a duration from 5s to 24h, such as 30m
                jwtTTL: *ttl
                dnsNames:
                  description: DNS names of X.509-SVIDs, with placeholders as in the ID.
                  type: array
                  maxItems: 32
                  x-kubernetes-list-type: set
                  items:
                    type: string
                    maxLength: 253
                    x-kubernetes-validations:
                      - rule: self.matches('^([*][.])?([a-z0-9.-]|[{]k8s:(cluster|ns|sa|pod-name|pod-uid|node-name)[}])+$')
                        message: must be a lower-case DNS name, and may contain placeholders such as {k8s:ns}
                commonName:
                  description: Common name of X.509-SVIDs, with placeholders as in the ID. It is left out unless the operator's list of subjects has this template.
                  type: string
                  maxLength: 256
                  x-kubernetes-validations:
                    - rule: self.matches('^([A-Za-z0-9._:@-]|[{]k8s:(cluster|ns|sa|pod-name|pod-uid|node-name)[}]){1,64}$')
                      message: must be 1 to 64 letters, digits and '.', '-', '_', ':', '@', and may contain placeholders such as {k8s:ns}
                ipAddresses:
                  description: IP addresses of X.509-SVIDs. Those outside the ranges in the operator's list of subjects are left out.
                  type: array
                  maxItems: 16
                  x-kubernetes-list-type: set
                  items: {type: string, maxLength: 45, pattern: '^[0-9A-Fa-f.:]+$'}
                federatesWith:
                  description: Trust domains whose bundles the pods get as well.
                  type: array
                  maxItems: 16
                  x-kubernetes-list-type: set
                  items: {type: string, maxLength: 255}
                hint: {type: string, maxLength: 1024}
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                podsMatched: {type: integer, format: int64}
                entries:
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
