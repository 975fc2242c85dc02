data_dir: /var/lib/countersign/data
health: 0.0.0.0:8080
kubernetes:
  agent_accounts:
  - countersign/countersign-agent
  bundle:
    cluster_trust_bundle: auto
    config_map: countersign-bundle
    namespaces: ""
  cluster: main
  default_id: ""
  kubeconfig: in-cluster
  namespace: countersign
  resources: false
  stateful_set: countersign
log:
  format: json
seal:
  key: file:/etc/countersign-seal/key
trust_domain: example.org
version: 1
