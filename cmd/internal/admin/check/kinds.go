package check

// Kind describes one check.
type Kind struct {
	Name  string // as in a finding, and for --ignore
	Next  string // what to type after a finding that names no command of its own; it only reads, and may be empty
	Finds string // for the table in docs/reference/checks.md
}

// Kinds lists the checks of members and of this package. Tests compare it with what a member examines, and with the
// manual.
var Kinds = []Kind{
	{"members", "countersign cluster status",
		"members that are down or lag behind, a missing leader, or too few members"},
	{"issuing", "countersign status", "anything that prevents this member from issuing SVIDs, now or soon"},
	{"tasks", "", "background tasks that have been failing for three minutes, unless another check reports them"},
	{"disk", "countersign cluster status", "members with less than 10% free disk space"},
	{"disk-error", "countersign cluster status", "members that restarted after a disk I/O error"},
	{"audit", "countersign audit verify", "audit logs that have lost their latest records"},
	{"versions", "countersign cluster status",
		"members that run different releases, a feature level that has yet to rise, and the fixes that wait for it"},
	{"admins", "countersign cluster status", "members whose `admin.ids` differ"},
	{"staleness", "countersign cluster status", "members whose `max_staleness` differs"},
	{"settings", "countersign cluster status",
		"members that lack a setting that the others have, such as `audit.syslog`, or whose lifetimes differ, " +
			"such as `x509_ttl`"},
	{"tpm", "countersign agent list", "agents that still work, although their key was removed from `tpm.keys_file`"},
	{"divergence", "countersign cluster status",
		"members whose replicated state differs from the others', and saved copies of such a state"},
	{"peers", "countersign cluster status",
		"a peer that belongs to another cluster, two processes that run as the same member, or a first member " +
			"without `cluster.peers`; members' names that DNS cannot resolve"},
	{"first-start", "",
		"a `join_token_file`, `backup.restore`, `ca.algorithm` or `ca.jwt_algorithm` that disagrees with the " +
			"member's data; a member on this machine that waits instead of creating a new CA"},
	{"next-start", "", "settings on a member's disk that would keep it from starting"},
	{"unloaded-settings", "", "settings on a member's disk that it has not loaded, because it was not restarted"},
	{"clock", "timedatectl status",
		"members whose clocks jumped or differ (a warning from 2 seconds, an error from 10)"},
	{"clock-here", "timedatectl status",
		"a difference between this machine's clock and the member's, with the same thresholds"},
	{"authorities", "countersign authority list",
		"authorities that expire soon, are tainted but still trusted, or whose key is not yet stored where " +
			"`ca.key` says"},
	{"roots", "countersign bundle show", "roots of the upstream CA or of federated trust domains that expire soon"},
	{"name-constraint", "countersign authority list", "a name constraint that is missing, or that some clients reject"},
	{"certificates", "",
		"damaged, expired or soon expiring certificates on a member's ports and in its files"},
	{"rotation", "countersign bundle status",
		"a rotation that is stuck, has waited for half an hour, or needs you to install a root; clients that " +
			"may still trust a tainted key; a CA pin that will stop working; records and settings with a copy of the " +
			"root that a rotation does not update; " +
			"members that see different roots of the upstream CA; entries and federated trust domains that a new " +
			"chain or a banned root shuts out; ML-DSA keys of an upstream or downstream cluster that stay out of " +
			"the bundle"},
	{"migration", "countersign migrate spire status", "an unfinished migration from SPIRE"},
	{"seal", "countersign seal status",
		"keys that are still encrypted with an old data key, and members that could not decrypt their keyring " +
			"after a restart"},
	{"kek", "countersign seal status",
		"a seal key that is stored in a file, or that only some members keep in `data_dir`"},
	{"kek-here", "countersign seal status",
		"a seal key on the same file system as the data that it protects, or a readable backup key " +
			"beside the backups"},
	{"files", "", "a member's files that other users of its machine can read or change"},
	{"agent-here", "", "an agent on this machine that could read the member's keys"},
	{"machine-agent", "",
		"an agent on this machine that is down, reaches no member, or is degraded; mistakes in its `agent.yaml`"},
	{"machine-services", "",
		"services `countersign-proxy@USER` and `countersign-files@USER` on this machine that are enabled or started, " +
			"but are stopped, not ready or degraded"},
	{"machine-sockets", "",
		"Workload API sockets in `agent.yaml` or `SPIFFE_ENDPOINT_SOCKET` that you cannot connect to"},
	{"backups", "countersign status",
		"backups that are old or missing, lack a key or a revocation, or depend on a key that is lost with its " +
			"member; a key file that overrides the cluster's backup key; a backup target that cannot be used"},
	{"agents", "countersign agent list",
		"agents that lack the current bundle, cannot apply updates, were cloned, have the name of a later agent, " +
			"or have been disconnected for ten minutes (a notice after one minute); " +
			"changes that were lost when the cluster was restored from a backup or snapshot"},
	{"attestation", "",
		"agents that keep failing node attestation, although their credentials are valid; agents whose machine " +
			"certificate would be rejected at their next attestation, or expires soon"},
	{"refused-agents", "countersign agent list",
		"callers that keep failing to connect as agents, such as evicted, banned or wiped machines, and those with " +
			"a wrong CA pin"},
	{"refused-workloads", "countersign audit query --outcome refused --since 15m",
		"workloads and Vault clients that keep asking, and get no identity or no secret; callers that a proxy " +
			"keeps rejecting before they have proven a SPIFFE ID"},
	{"failing-workloads", "countersign audit query --outcome refused --since 15m",
		"calls, identities, secrets, and the commands proxy, files and exec, if they have only failed for two " +
			"minutes (a notice after a deny or a revocation, or if a call never worked)"},
	{"nodes", "", "agents that lack something on their node, such as the container engine or a privilege"},
	{"sds", "", "agents that rejected a call from Envoy or Istio in the last ten minutes, because it lacked the " +
		"SPIFFE header"},
	{"entries", "countersign entry list",
		"entries that have no effect or cross Kubernetes clusters, and workloads that match too many entries"},
	{"agent-labels", "countersign agent list", "entries that select a label that no agent has"},
	{"powers", "countersign entry list -o wide",
		"admin entries and role bindings that are too broad, or that grant no role"},
	{"scopes", "countersign scope list",
		"orphaned records, which still apply although no team can manage them any more"},
	{"intentions", "countersign intention list",
		"intentions that have no effect, override others or allow an ID that nothing issues, and limits that are " +
			"nearly reached"},
	{"secrets", "countersign secret list",
		"secret policies that have no effect, override others or allow an ID that nothing issues, " +
			"limits that are nearly reached, secrets that " +
			"have expired or will soon, versions that exceed max_secret_ttl, " +
			"cached values served after an error, and lost versions of Kubernetes " +
			"encryption keys"},
	{"databases", "countersign database list",
		"databases in which logins cannot be created, extended or replaced, out-of-date logins of Vault clients, " +
			"expiring management passwords, PostgreSQL logins that have lost their group or may not connect, " +
			"logins that cannot be dropped or have no lease, risky set-ups, large objects that logins cannot " +
			"share, and databases that are waiting for `database resume`"},
	{"acme", "countersign acme account list",
		"ACME accounts that cannot get certificates, and certificates that were not renewed"},
	{"kube-clusters", "countersign kube list",
		"Kubernetes clusters whose tokens cannot be verified, whose static keys are out of date, or that seem to be " +
			"registered twice; problems with a joined cluster's agents, CA pin, token or mesh; pods that would " +
			"lose their identity while they terminate"},
	{"kube-home", "countersign status", "operations that fail in the Kubernetes cluster where the members run"},
	{"vault-logins", "countersign kube list -o wide",
		"settings for the logins of Vault clients that cannot work, or that accept tokens for an API server"},
	{"kube-settings", "countersign kube list -o wide",
		"chart values or settings that differ from the registration of the members' Kubernetes cluster"},
	{"resources-off", "",
		"records that were created from custom resources in the members' Kubernetes cluster, although " +
			"`resources` is off"},
	{"intention-resources", "countersign intention list -o wide",
		"Intention resources that are rejected or on hold, and the Kubernetes clusters whose resources the members " +
			"cannot read"},
	{"mesh", "countersign mesh status",
		"Kubernetes clusters that the mesh's service discovery cannot read, missing kernel features on nodes, " +
			"failing imports, and in a strict namespace, running pods without a proxy and Services that mix them " +
			"with pods that have one"},
	{"mesh-off", "countersign mesh status",
		"namespaces in the members' Kubernetes cluster that have the mesh label, although `mesh.enabled` is off"},
	{"revocations", "countersign revocation list",
		"downstream clusters that do not receive revocations from their upstream cluster"},
	{"federation", "countersign federation list",
		"federated trust domains whose bundle cannot be fetched, or is near its size limit"},
	{"providers", "countersign idp list", "identity providers whose keys cannot be fetched"},
}

// commandFor returns a finding's own command, or else the usual one of its check.
func commandFor(check, own string) string {
	for _, k := range Kinds {
		if own == "" && k.Name == check {
			return k.Next
		}
	}
	return own
}
