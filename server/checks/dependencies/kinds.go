package dependencies

import (
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/checks/place"
)

// wording says how the failure of one kind of dependency is reported.
type wording struct {
	check   string
	subject string                        // of the sentence "... has been failing"
	record  func(name string) place.Place // nil for a member's setting
	todo    string
}

// differences is the check that reports members with different upstream CAs.
const differences = "rotation"

const alignUpstreams = "give every member the current settings and files of ca.upstream. New files need no restart"

// WithoutAPIServer names the callers that fail at once, while other pods may still get SVIDs by their tokens alone.
const WithoutAPIServer = "While a member cannot reach the cluster's API server, it answers Vault's clients whose " +
	"tokens need a TokenReview with status 503"

var wordings = map[probe.Kind]wording{
	probe.Upstream: {
		check: "issuing", subject: "the upstream CA",
		todo: "fix the cause (docs/operate/upstream-ca.md). Until then, an affected member cannot renew or replace " +
			"the authority when it leads",
	},
	probe.SealKey: {
		check: "seal", subject: "the seal key (seal.key)",
		todo: "fix the cause (docs/operate/sealing.md). An affected member still runs, but do not restart it or " +
			"change its data directory until then",
	},
	probe.CAKey: {
		check: "issuing", subject: "the CA's key (ca.key)",
		todo: "fix the cause soon (docs/operate/sealing.md). A member needs the key to renew its issuing " +
			"certificate, to start and to rotate",
	},
	probe.KubeCluster: {
		check: "kube-clusters", subject: "the Kubernetes cluster", record: place.KubeCluster,
		todo: "fix the cause. " + WithoutAPIServer + ". To see the cluster's registration, run: " +
			"`countersign kube list -o wide`",
	},
	probe.Database: {
		check: "databases", subject: "the database", record: place.Database,
		todo: "fix the cause before the applications' logins expire. An affected member cannot replace them",
	},
	probe.Federation: {
		check: "federation", subject: "the bundle endpoint", record: place.Federation,
		todo: "make sure that the endpoint URL is correct and reachable from every member, and contact the trust " +
			"domain's operators",
	},
	probe.Provider: {
		check: "providers", subject: "the identity provider", record: place.Provider,
		todo: "make sure that every member can reach the provider. Keys that were fetched earlier stay in use for " +
			"24 hours",
	},
	probe.Backup: {
		check: "backups", subject: "the test of the backup settings",
		todo: "fix the cause before the next scheduled backup (docs/operate/backup.md)",
	},
	probe.DNS: {
		check: "peers", subject: "the DNS lookup of the members' names",
		todo: "repair DNS before you restart a member. Running members use the last answers, but a restarted one " +
			"cannot find the others",
	},
	probe.AuditCollector: {
		check: "issuing", subject: "the audit collector (audit.syslog)", todo: "fix the cause (docs/admin/audit.md)",
	},
}

// wordingOf also serves a kind that only a newer member knows.
func wordingOf(id probe.ID) wording {
	if w, ok := wordings[id.Kind]; ok {
		return w
	}
	return wording{subject: "the dependency " + id.Name, todo: "fix the cause"}
}

// CauseKey returns the key by which other findings name a failing dependency as their cause. For a record, that is the
// subject of its background tasks.
func CauseKey(id probe.ID) string {
	if w := wordingOf(id); w.record != nil {
		return w.record(id.Name).String()
	}
	return id.Name
}
