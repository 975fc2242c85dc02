package breadth

// untimed gives the reason for each command that has no row.
var untimed = map[string][]string{
	"it works on a few local files, whose size does not depend on the installation": {
		"countersign context delete", "countersign context list", "countersign context show",
		"countersign context unset", "countersign context use", "countersign logout",
		"countersign mesh export", "countersign server allow-new-ca",
		"countersign-agent config check", "countersign-agent envoy bootstrap", "countersign-agent tpm-key",
		"countersign-agent version",
	},
	"it asks only the local agent, about that agent or one token": {
		"countersign-agent debug", "countersign-agent health", "countersign-agent log-level",
		"countersign-agent validate",
	},
	"it sets up a new installation, which has no records yet": {
		"countersign dev", "countersign init", "countersign install kube",
	},
	"it is a service, whose work other rows of this package or of the benchmarks measure": {
		"countersign console", "countersign controller run", "countersign controller webhook",
		"countersign server run", "countersign-agent exec", "countersign-agent files", "countersign-agent gateway",
		"countersign-agent kms", "countersign-agent proxy", "countersign-agent run", "countersign-agent secret watch",
		"countersign-agent sidecar", "countersign-agent watch",
	},
	"it needs Kubernetes, and the member does the work of kube add, kube show or kube delete": {
		"countersign kube join", "countersign kube leave", "countersign mesh import", "countersign uninstall kube",
	},
	"it needs a cloud or an identity provider, and the member issues one SVID": {
		"countersign login", "countersign-agent cloud aws", "countersign-agent cloud azure",
		"countersign-agent cloud google",
	},
	"it needs a SPIRE server, and changes only the authorities": {
		"countersign migrate spire abort", "countersign migrate spire finish", "countersign migrate spire start",
	},
	"it needs a disaster first, and changes one record about the cluster itself": {
		"countersign audit acknowledge", "countersign bundle allow-root", "countersign cluster recover",
	},
}
