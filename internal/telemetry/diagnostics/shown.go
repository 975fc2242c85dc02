package diagnostics

// shownWhole lists the settings that never hold a secret. Those that end in _file hold only its path.
var shownWhole = []string{
	// Members and agents.
	"version", "trust_domain", "health", "log.level", "log.format", "traces.sample_ratio", "traces.ca_file",
	"traces.headers_file",
	// Members.
	"name", "data_dir", "listen", "advertise", "admin_socket", "shared_addresses", "shared_file", "join_token_file",
	"jwt_issuer", "ca.jwt_algorithm", "ca.rotation", "ca.upstream.disk.cert_file", "ca.upstream.disk.key_file",
	"ca.upstream.disk.roots_file", "ca.upstream.vault.ca_file", "ca.upstream.vault.namespace",
	"ca.upstream.vault.token_file", "ca.upstream.vault.approle.mount", "ca.upstream.vault.approle.secret_id_file",
	"ca.upstream.vault.kubernetes.mount", "ca.upstream.vault.kubernetes.role",
	"ca.upstream.vault.kubernetes.token_path", "ca.upstream.vault.pki", "ca.upstream.countersign.servers",
	"ca.upstream.countersign.socket", "ca.upstream.google.authority", "ca.upstream.google.credentials_file",
	"seal.vault.ca_file", "seal.vault.namespace", "seal.vault.token_file", "seal.vault.approle.mount",
	"seal.vault.approle.secret_id_file", "seal.vault.kubernetes.mount", "seal.vault.kubernetes.role",
	"seal.vault.kubernetes.token_path", "admin.ids.id", "admin.ids.role", "cluster.peers", "kubernetes.cluster",
	"kubernetes.kubeconfig", "kubernetes.namespace", "kubernetes.stateful_set", "kubernetes.join_token_path",
	"kubernetes.audience", "kubernetes.agent_accounts", "kubernetes.default_id", "kubernetes.subjects",
	"kubernetes.bundle.config_map", "kubernetes.bundle.namespaces", "kubernetes.bundle.cluster_trust_bundle",
	"kubernetes.mesh.listen", "kubernetes.mesh.service", "kubernetes.mesh.configuration", "kubernetes.mesh.image",
	"kubernetes.mesh.pull_policy", "kubernetes.mesh.metrics_readers", "kubernetes.mesh.tokens.sockets",
	"kubernetes.mesh.tokens.audience", "kubernetes.mesh.resources.requests.cpu",
	"kubernetes.mesh.resources.requests.memory", "kubernetes.mesh.resources.requests.ephemeral-storage",
	"kubernetes.mesh.resources.limits.cpu", "kubernetes.mesh.resources.limits.memory",
	"kubernetes.mesh.resources.limits.ephemeral-storage", "kubernetes.spire.class_name",
	"kubernetes.spire.cluster_name", "kubernetes.spire.cluster_domain", "kubernetes.spire.ignore_namespaces",
	"kubernetes.spire.parents", "audit.file.dir", "audit.file.max_size", "audit.file.keep_bytes",
	"audit.file.reserve", "audit.syslog.address", "audit.syslog.ca_file", "audit.syslog.cert_file",
	"audit.syslog.key_file", "backup.keep", "backup.credentials_file", "backup.ca_file", "x509pop.ca_file",
	"x509pop.kube_cluster", "tpm.keys_file", "tpm.ca_file", "public.listen", "public.spiffe_listen",
	"public.tls.cert_file", "public.tls.key_file", "public.tls.acme.hosts", "public.tls.acme.ca_file",
	"public.tls.acme.http_listen", "public.tls.acme.eab_key_file", "federation.web_ca_file",
	"oidc.publish.credentials_file", "oidc.publish.ca_file", "vault_api.listen", "vault_api.cert_file",
	"vault_api.key_file", "vault_api.audience", "vault_api.kv_mount", "vault_api.database_mount",
	"vault_api.kv_mounts", "vault_api.kube_audiences", "vault_api.kube_account_tokens", "vault_api.providers",
	"vault_api.transit_mount", "acme_server.listen", "acme_server.cert_file", "acme_server.key_file",
	"acme_server.resolver", "acme_server.http_port", "acme_server.tls_port", "acme_server.redirect_hosts",
	// Agents.
	"servers", "ca_pin", "bundle_file", "socket", "more_sockets", "state_dir", "key_file", "key_type",
	"attest.join_token_file", "attest.kube.cluster", "attest.kube.token_path", "attest.x509pop.cert_file",
	"attest.x509pop.key_file", "attest.cloud.platform", "attest.cloud.audience", "attest.tpm.device",
	"workload.token_path", "workload.docker.socket", "workload.docker.labels", "csi.socket", "csi.registration_dir",
	"csi.kubelet_dir", "csi.dir", "csi.node", "csi.audience", "drafts.broker.socket", "drafts.broker.allow",
	// Proxies, gateways and sidecars. --mesh is left out, because it has the headers of the pod's probes.
	"--inbound", "--outbound", "--endpoint", "--id", "--health", "--metrics", "--metrics-reader", "--max-connections",
	"--max-per-source", "--max-handshakes", "--max-header-bytes", "--log", "--log-format", "--listen",
	"--secret-dir", "--server", "--servers", "--trust-domain", "--bundle-file", "--ca-pin", "--token-path",
	"--token-audience", "--platform", "--socket", "--key-type", "--allow-user",
}

// shownOrigin lists the settings that are URIs. Only their scheme and host are shown.
var shownOrigin = []string{
	"traces.endpoint", "ca.key", "ca.old_keys", "ca.upstream.vault.address", "seal.key", "seal.old_keys",
	"seal.vault.address", "backup.dir", "backup.key", "backup.restore", "public.url", "public.spiffe_url",
	"public.tls.acme.directory", "oidc.issuer", "oidc.publish.bucket", "acme_server.url",
}
