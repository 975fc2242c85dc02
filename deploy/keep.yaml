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
