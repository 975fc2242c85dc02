package check

// Kind describes one check.
type Kind struct {
	Name  string // as in a finding, and for --ignore
	Next  string // what to type after a finding that names no command of its own; it only reads, and may be empty
	Finds string // for the table in docs/ADMIN.md
}

// Kinds lists the checks of members and of this package. Tests compare it with what a member examines, and with the
// manual.
var Kinds = []Kind{
	{"members", "countersign cluster status", "members that are down or lag, no leader, or too few members"},
	{"issuing", "countersign status", "why this member issues no SVIDs, or soon will not"},
	{"tasks", "", "background tasks that have been failing for three minutes, unless another check reports them"},
	{"disk", "countersign cluster status", "members with less than 10 % of their disk free"},
	{"disk-error", "countersign cluster status", "members that started again after an I/O error of their disk"},
	{"audit", "countersign audit verify", "audit logs that have lost records"},
	{"versions", "countersign cluster status",
		"members that run different releases, or a level that has been held for a week"},
	{"admins", "countersign cluster status", "members whose `admin.ids` differ"},
	{"staleness", "countersign cluster status", "members whose `max_staleness` differs"},
	{"settings", "countersign cluster status", "members that lack a setting of the others, such as `audit.syslog`"},
	{"tpm", "countersign agent list", "agents that still work, although their key has left `tpm.keys_file`"},
	{"divergence", "countersign cluster status", "members whose states differ, and saved copies of such a state"},
	{"peers", "countersign cluster status",
		"a peer of another cluster, two processes that run as one member, or a first member without `cluster.peers`"},
	{"clock", "timedatectl status", "members' clocks that jumped, or differ by 2 s; 10 s is an error"},
	{"clock-here", "timedatectl status", "the same for this machine's clock"},
	{"authorities", "countersign authority list",
		"authorities that expire soon, are tainted and still trusted, or have not moved to `ca.key`"},
	{"roots", "countersign bundle show", "roots of the upstream or of partners that expire soon"},
	{"name-constraint", "countersign authority list", "a name constraint that is missing, or that some clients refuse"},
	{"certificates", "", "certificate files on this machine that are damaged or expire soon"},
	{"rotation", "countersign bundle status",
		"a rotation that is stuck, has waited for half an hour, or needs a root installed; " +
			"who may trust a tainted key; a pin that ends"},
	{"migration", "countersign migrate spire status", "an unfinished migration from SPIRE"},
	{"seal", "countersign seal status",
		"keys under an old data key, and members that could not open their keyring again"},
	{"kek", "countersign seal status", "a key-encryption key that is a file"},
	{"kek-here", "countersign seal status", "such a file on the same file system as the data"},
	{"files", "", "a member's files that other users of this machine can read or change"},
	{"agent-here", "", "an agent on this machine that could read the member's keys"},
	{"backups", "countersign status",
		"backups that are old or missing, lack a key or a revocation, or depend on a key in `data_dir`"},
	{"agents", "countersign agent list",
		"lost changes, and agents that lack the bundle, cannot follow, were copied, or are away for ten minutes"},
	{"entries", "countersign entry list", "entries that have no effect, and workloads that match too many"},
	{"powers", "countersign entry list -o wide",
		"entries and role bindings for admins that are too broad, or give no role"},
	{"scopes", "countersign scope list", "records that stay in force although no team can manage them any more"},
	{"intentions", "countersign intention list",
		"intentions that have no effect or override others, and limits that are nearly reached"},
	{"secrets", "countersign secret list", "the same for secret policies, expired secrets, " +
		"copies kept after an error, and lost versions of Kubernetes' keys"},
	{"databases", "countersign database list",
		"logins that cannot be ended, and databases that wait for `database resume`"},
	{"acme", "countersign acme account list",
		"ACME accounts that give no certificates, and certificates that were not renewed"},
	{"kube-clusters", "countersign kube list",
		"kube clusters whose tokens cannot be verified or whose fixed keys no longer fit; a joined cluster's agents, " +
			"pin, token and mesh; and pods that would lose their identity while they terminate"},
	{"kube-home", "countersign status", "what the members cannot do in the kube cluster that they run in"},
	{"resources-off", "countersign entry list -o wide",
		"records that were made from resources of the members' kube cluster, although `resources` is off"},
	{"mesh", "countersign mesh status",
		"kube clusters that the mesh's directory cannot read, what nodes' kernels lack, and imports that fail"},
	{"mesh-off", "countersign mesh status",
		"namespaces of the members' kube cluster that have the mesh's label, although `mesh.enabled` is off"},
	{"revocations", "countersign revocation list", "downstream clusters that do not get their upstream's revocations"},
	{"federation", "countersign federation list", "partners' bundles that cannot be fetched"},
	{"providers", "countersign idp list", "identity providers' keys that cannot be fetched"},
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
