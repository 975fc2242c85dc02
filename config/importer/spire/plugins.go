package spire

import (
	"cmp"
	"slices"
	"strings"

	"countersign.io/countersign/config/importer"
)

// serverPlugin reports whether it knows the plugin.
func (c *settings) serverPlugin(name string, data importer.Section) bool {
	if strings.HasPrefix(name, "upstreamauthority.") && !c.KeepUpstream {
		if c.OwnRoot {
			c.report.Note(data.Path, "not kept, so programs that trust only the upstream's root will reject "+
				"Countersign's SVIDs")
		} else {
			c.report.Leave(data.Path, "a migration requires Countersign to have its own root, so programs that trust "+
				"only the upstream's root will reject its SVIDs. To accept that, add --own-root "+
				"(docs/migrate/from-spire.md)")
		}
		return true
	}
	switch name {
	case "datastore.sql", "datastore.sql_v2":
		c.report.Note(data.Path, "members replicate their own data, and need no database")
	case "keymanager.disk", "keymanager.memory":
		c.report.Note(data.Path, "members store their keys encrypted in their own data (docs/operate/sealing.md)")
	case "keymanager.aws_kms", "keymanager.gcp_kms", "keymanager.azure_key_vault", "keymanager.hashicorp_vault",
		"keymanager.kmip":
		c.report.Leave(data.Path, "set seal.key or ca.key to a key in your KMS (docs/operate/sealing.md)")
	case "nodeattestor.join_token":
		c.report.Note(data.Path, "join tokens are always enabled. Create them with \"countersign token create\"")
	case "nodeattestor.k8s_psat", "nodeattestor.k8s_sat":
		c.kubeCluster(data)
	case "nodeattestor.aws_iid", "nodeattestor.gcp_iit", "nodeattestor.azure_msi", "nodeattestor.azure_imds":
		c.report.Leave(data.Path, "cloud attestation is not set in the configuration file. Use \"countersign idp add "+
			"NAME --agents\"")
	case "nodeattestor.tpm_devid":
		c.report.Leave(data.Path, "members identify a TPM by its endorsement key, not by a DevID. Set tpm.keys_file")
	case "nodeattestor.x509pop":
		c.x509pop(data)
	case "upstreamauthority.disk":
		c.setPath("ca.upstream.disk.cert_file", data.Text("cert_file_path"))
		c.setPath("ca.upstream.disk.key_file", data.Text("key_file_path"))
		c.setPath("ca.upstream.disk.roots_file", data.Text("bundle_file_path"))
		c.report.Note(data.Path, upstreamNote)
		c.rest(data)
	case "upstreamauthority.vault":
		c.vault(data)
	case "upstreamauthority.gcp_cas":
		c.report.Leave(data.Path, "set ca.upstream.google.authority to the CA's resource name "+
			"(docs/operate/upstream-ca.md)")
	case "upstreamauthority.spire":
		c.report.Leave(data.Path, "SPIRE cannot be the upstream CA, but another Countersign cluster can "+
			"(docs/previews/downstream-clusters.md)")
	case "notifier.k8sbundle":
		c.bundleNotifier(data)
	case "bundlepublisher.k8s_configmap":
		c.bundlePublisher(data)
	case "bundlepublisher.k8s_clustertrustbundle":
		c.report.Leave(data.Path, "members in Kubernetes publish a ClusterTrustBundle of their own. Update the pods "+
			"that mount SPIRE's (docs/identities/pods.md#the-bundle-as-configmap-and-clustertrustbundle)")
	default:
		return false
	}
	return true
}

func (c *settings) bundleNotifier(data importer.Section) {
	for _, key := range []string{"webhook_label", "api_service_label"} {
		if data.Text(key) != "" {
			c.report.Leave(data.Name(key), "Countersign keeps no caBundle of your webhooks or API services current, "+
				"so calls to them will fail once their SVIDs have a root that it lacks. Update each caBundle yourself "+
				"(docs/migrate/from-spire.md#webhooks-that-serve-an-svid)")
		}
	}

	data.Skip("namespace", "config_map", "config_map_key")
	c.bundleConfigMap(data, len(data.Keys()) == 0)
}

func (c *settings) bundlePublisher(data importer.Section) {
	var targets []importer.Section
	for _, clusters := range data.Sections("clusters") {
		for _, name := range clusters.Keys() {
			targets = append(targets, clusters.Sections(name)...)
		}
	}

	local := len(targets) == 1 && len(data.Keys()) == 0
	for _, target := range targets {
		target.Skip("namespace", "configmap_name", "configmap_key", "format")
		local = local && len(target.Keys()) == 0 // such as kubeconfig_path
	}
	c.bundleConfigMap(data, local)
}

// bundleConfigMap reports a plugin that publishes the bundle. It is local if it writes only one ConfigMap, in the
// Kubernetes cluster in which SPIRE's server runs.
func (c *settings) bundleConfigMap(data importer.Section, local bool) {
	if local && c.out["kubernetes"] != nil {
		c.report.Note(data.Path, "members in Kubernetes publish the ConfigMap countersign-bundle instead. Update "+
			"the pods that mount SPIRE's ConfigMap (docs/migrate/from-spire.md)")
	} else {
		c.report.Leave(data.Path, "to have members in Kubernetes publish the bundle as a ConfigMap, set "+
			"kubernetes.bundle")
	}
}

const upstreamNote = "use this configuration only after SPIRE's last CA certificate has expired. The upstream CA " +
	"must allow two more levels of CAs below it (docs/operate/upstream-ca.md)"

// kubeCluster translates a node attestor with a single cluster, which becomes the members' own. Like x509pop, it admits
// agents only if it can translate every setting.
func (c *settings) kubeCluster(data importer.Section) {
	leave := func(why string) {
		c.report.Leave(data.Path, "%s. Register each cluster under its SPIRE name, with \"countersign kube add NAME "+
			"--no-default-id\"", why)
	}
	clusters := data.Sections("clusters")
	hasSettings := func(s importer.Section) bool { return len(s.Keys()) > 0 }
	if !hasSettings(data) && !slices.ContainsFunc(clusters, hasSettings) {
		c.report.Note(data.Path, "it names no cluster, so it admits no agent and needs no translation")
		return
	}
	if len(clusters) != 1 || len(clusters[0].Keys()) != 1 || c.out["kubernetes"] != nil {
		leave("a member's configuration can describe only one Kubernetes cluster")
		return
	}
	name := clusters[0].Keys()[0]
	cluster := clusters[0].Section(name)
	var accounts []string
	for _, account := range cluster.Texts("service_account_allow_list") {
		if namespace, name, ok := strings.Cut(account, ":"); ok { // any other form matches nothing in SPIRE
			accounts = append(accounts, namespace+"/"+name)
		}
	}
	kubeconfig := cluster.Text("kube_config_file")
	c.unneeded(cluster, "not kept, so that a token meant for SPIRE cannot attest a Countersign agent", "audience")
	c.unneeded(cluster, "there are no selectors for the labels of an agent's node or pod",
		"allowed_node_label_keys", "allowed_pod_label_keys")
	c.unneeded(cluster, "Countersign assigns its own agent IDs", "use_pod_uid_for_agent_id")
	if unknown := append(data.Keys(), cluster.Keys()...); len(unknown) > 0 {
		leave("Countersign does not support " + strings.Join(unknown, " and ") + ", so it could admit more agents " +
			"than SPIRE")
		return
	}
	c.set("kubernetes.cluster", name)
	c.set("kubernetes.agent_accounts", accounts)
	c.set("kubernetes.default_id", "none")
	c.setPath("kubernetes.kubeconfig", kubeconfig)
	c.report.Note(data.Path, "members need the permissions that the Countersign chart gives them "+
		"(docs/reference/kubernetes.md#what-members-may-do)")
}

// x509pop admits agents only if it can translate every setting, because any other may restrict them.
func (c *settings) x509pop(data importer.Section) {
	files := append(data.Texts("ca_bundle_path"), data.Texts("ca_bundle_paths")...)
	c.unneeded(data, "Countersign assigns its own agent IDs. Select agents by agent:x509-cn", "agent_path_template")
	c.unneeded(data, "Countersign has its own challenge", "hash_algorithm")
	mode := data.Text("mode")
	var unsupported []string
	if data.Bool("verify_client_ip") {
		unsupported = append(unsupported, "verify_client_ip")
	}
	unsupported = append(unsupported, data.Keys()...)

	switch {
	case mode != "" && mode != "external_pki":
		c.report.Leave(data.Path, "only the mode external_pki is supported")
	case len(unsupported) > 0:
		c.report.Leave(data.Path, "Countersign does not support %s, so it could admit more agents than SPIRE. If you "+
			"accept that, set x509pop.ca_file",
			strings.Join(unsupported, " and "))
	case len(files) != 1:
		c.report.Leave(data.Path, "put the CA certificates into one file, and set x509pop.ca_file to its path")
	default:
		c.setPath("x509pop.ca_file", files[0])
	}
}

func (c *settings) vault(data importer.Section) {
	const ours = "ca.upstream.vault."
	c.set(ours+"address", data.Text("vault_addr"))
	c.set(ours+"namespace", data.Text("namespace"))
	c.setPath(ours+"ca_file", data.Text("ca_cert_path"))
	c.set(ours+"pki", cmp.Or(data.Text("pki_mount_point"), "pki"))
	c.report.Note(data.Path, upstreamNote)
	for _, auth := range data.Sections("token_auth") {
		c.set(ours+"token_file", "/etc/countersign/vault-token")
		c.report.Leave(auth.Name("token"), "save the token in /etc/countersign/vault-token")
	}
	for _, auth := range data.Sections("approle_auth") {
		c.set(ours+"approle.mount", auth.Text("approle_auth_mount_point"))
		c.set(ours+"approle.role_id", auth.Text("approle_id"))
		c.set(ours+"approle.secret_id_file", "/etc/countersign/vault-secret-id")
		c.report.Leave(auth.Name("approle_secret_id"), "save the secret ID in /etc/countersign/vault-secret-id")
	}
	for _, auth := range data.Sections("k8s_auth") {
		c.set(ours+"kubernetes.mount", auth.Text("k8s_auth_mount_point"))
		c.set(ours+"kubernetes.role", auth.Text("k8s_auth_role_name"))
		c.setPath(ours+"kubernetes.token_path", auth.Text("token_path"))
		c.rest(auth)
	}
	if data.Bool("insecure_skip_verify") {
		c.report.Leave(data.Name("insecure_skip_verify"), "members always verify Vault's certificate. Set %sca_file",
			ours)
	}
	c.rest(data)
}

// agentPlugin reports whether it knows the plugin.
func (c *settings) agentPlugin(name string, data importer.Section) bool {
	if strings.HasPrefix(name, "nodeattestor.") && name != "nodeattestor.join_token" {
		c.report.Note("bundle_file", "save the cluster's bundle in this file (see \"countersign bundle show\"), or "+
			"set ca_pin instead")
	}
	switch name {
	case "keymanager.disk", "keymanager.memory":
		c.report.Note(data.Path, "the agent manages its own keys (see the settings key_file and state_dir)")
		return true
	case "nodeattestor.join_token":
		c.set("attest.join_token_file", "/etc/countersign/join-token")
		delete(c.out, "bundle_file") // the token has the pin and the addresses
		c.report.Note(data.Path, "save the output of \"countersign token create --agent\" as "+
			"/etc/countersign/join-token")
	case "nodeattestor.x509pop":
		c.setPath("attest.x509pop.cert_file", data.Text("certificate_path"))
		c.setPath("attest.x509pop.key_file", data.Text("private_key_path"))
		if data.Text("intermediates_path") != "" {
			c.report.Leave(data.Name("intermediates_path"), "append these certificates to attest.x509pop.cert_file")
		}
	case "nodeattestor.k8s_psat", "nodeattestor.k8s_sat":
		c.set("attest.kube.cluster", data.Text("cluster"))
		data.Skip("token_path")
		c.report.Note(data.Path, "the agent's pod needs a token for the audience countersign, which the Countersign "+
			"chart mounts")
	case "nodeattestor.aws_iid", "nodeattestor.gcp_iit", "nodeattestor.azure_msi", "nodeattestor.azure_imds":
		platform, _, _ := strings.Cut(strings.TrimPrefix(name, "nodeattestor."), "_")
		c.set("attest.cloud.platform", platform)
	case "nodeattestor.tpm_devid":
		c.set("attest.tpm.device", cmp.Or(data.Text("tpm_device_path"), "/dev/tpmrm0"))
		c.unneeded(data, "members identify a TPM by its endorsement key, not by a DevID",
			"devid_cert_path", "devid_priv_path", "devid_pub_path", "devid_password")
	case "workloadattestor.unix":
		hashes := !strings.HasPrefix(data.Text("workload_size_limit"), "-")
		c.set("workload.sha256", data.Bool("discover_workload_path") && hashes)
		c.set("workload.supplementary_groups", true)
	case "workloadattestor.windows":
		c.report.Leave(data.Path, "the Countersign agent runs only on Linux")
		return true
	case "workloadattestor.systemd":
		c.set("workload.systemd", true)
	case "workloadattestor.docker":
		socket := strings.TrimPrefix(data.Text("docker_socket_path"), "unix://")
		c.set("workload.docker.socket", cmp.Or(socket, "/run/docker.sock"))
		c.report.Note(data.Path, "list the labels that entries use in workload.docker.labels")
		c.unneeded(data, "the agent finds a caller's container by itself",
			"docker_version", "use_new_container_locator", "verbose_container_locator_logs")
		c.off(data, "use_rootless_podman")
	case "workloadattestor.k8s":
		c.set("workload.pod_containers", !data.Bool("disable_container_selectors"))
		c.report.Note(data.Path, "each pod is attested by its own token, so it needs the Countersign CSI volume or a "+
			"projected token (docs/identities/pods.md)")
		c.unneeded(data, "the agent does not ask the kubelet", "skip_kubelet_verification", "kubelet_read_only_port",
			"kubelet_secure_port", "kubelet_ca_path", "token_path", "certificate_path", "private_key_path",
			"use_anonymous_authentication", "node_name", "node_name_env", "use_new_container_locator",
			"verbose_container_locator_logs", "max_poll_attempts", "poll_retry_interval", "reload_interval",
			"exclude_completed_pods")
		c.unneeded(data, "the selector k8s:ns-label is always available", "enable_namespace_labels")
		c.off(data, "disable_kubelet_client")
		c.podReferences(data.Section("experimental"))
	default:
		return false
	}
	c.rest(data)
	return true
}
