//go:build integration

package drill

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

// An allowance is a failure of which the manual tells its reader beforehand. It counts only while the manual under test
// has the quotation. Lists are separated by spaces.
type allowance struct {
	during  string // procedures; for a warning, also parties that were away
	part    string // that the installation must have, if any
	calls   string // flows whose calls may fail until the round ends
	atMost  int    // how many of each; 0 for any number
	except  string // words of an error that is not among them
	copies  string // verifiers that may accept the thief's copy
	open    string // proxies that may keep the thief's open connection
	warning string // a pattern for a warning that check may have from then on
	because string // "PAGE: words"
}

const (
	goingBack   = "restore snapshot"
	revocations = "stolen-serial stolen-id stolen-agent stolen-machine stolen-pod-token stolen-kube block " +
		"leave-and-join " + goingBack
	webProxies = "proxies envoy nginx to-site to-partner"
	webCalls   = webProxies + " go-spiffe secret secretsync"
)

// These findings are matched in today's words, and in those of earlier releases.
const (
	taintUnconfirmed = `was tainted(, and the members cannot confirm| \(cannot know\))`
	earlierState     = `(the cluster was rolled back|it was put back) to an earlier state: `
	noAgentYet       = `^(none of the cluster's agents|no agent of it) has connected$`
)

var allowances = []allowance{
	{during: revocations, copies: "go-spiffe envoy nginx partner",
		because: "fix/stolen-key: that verify SVIDs themselves"},
	{during: revocations, calls: webProxies, atMost: 2,
		because: "fix/stolen-key: Vault tokens and database sessions"},
	{during: "block", calls: webCalls, because: "fix/stolen-key: so the real service is down as well"},
	{during: "stolen-machine", calls: webCalls,
		because: "operate/agents: it gets nothing more, and cannot attest again"},
	{during: "stolen-acme", calls: "nginx", because: "fix/stolen-key: They are cut off until they get a new"},
	{during: "stolen-kube", calls: "secretsync", because: "secrets/kubernetes: is denied is removed"},

	{during: "taint", calls: "to-partner from-partner",
		because: "fix/stolen-authority: it keeps the stolen root until you send it a new invite"},
	{during: "taint replace-root", open: "partner",
		because: "fix/stolen-authority: open connections stay until the partner restarts its proxies"},
	{during: "taint", calls: "nginx", because: "identities/acme: copy the new roots to the hosts"},
	{during: "replace-root", calls: "to-partner from-partner nginx",
		because: "fix/stolen-key: and ACME hosts are cut off too"},
	{during: "taint replace-root", part: "company", copies: "go-spiffe envoy nginx",
		because: "fix/stolen-authority: Programs that verify SVIDs themselves accept them"},
	{during: "taint replace-root", part: "company", copies: "partner",
		because: "fix/stolen-authority: The proxies of federated trust domains accept them"},
	{during: "taint replace-root", part: "company", copies: "site",
		because: "fix/stolen-authority: the downstream cluster's proxies accept the stolen X.509 authority"},
	{during: "taint replace-root", part: "company", warning: "was tainted, and is still accepted",
		because: "fix/stolen-authority: the warning that another cluster still accepts a tainted authority"},
	{during: "taint-jwt", calls: "vault", except: "from the database",
		because: "reference/threat-model: and for a Vault token from its taint"},
	{during: "taint replace-root", warning: taintUnconfirmed,
		because: "fix/stolen-authority: It cannot see that you have repaired a partner or a host"},

	{during: "recover " + goingBack, calls: "migration pg_dump vault", except: "from the database",
		because: "databases/database-logins: need a leader"},
	// The drill's Vault tokens last a minute, so its client survives only 20 seconds without the database.
	{during: "database", warning: `Vault clients? (has|have) lost .* last renewal failed`,
		because: "reference/database-logins: or because its renewals failed, the warning stays for another 24 hours"},
	{during: "snapshot", warning: earlierState,
		because: "operate/restore: a warning for the first hour"},
	{during: "leave-and-join", calls: "secretsync",
		because: "secrets/kubernetes: Deleting the resource deletes the Secret"},
	{during: "refederate", calls: "to-partner from-partner",
		because: "access/federation: removes the partner's bundle from every agent at once"},
}

// A reworded page must not silently end an allowance, because only a long drill would notice that.
func TestAllowancesQuoteTheManual(t *testing.T) {
	current := loadRelease(t, "")
	for _, a := range allowances {
		if !current.says(a.because) {
			t.Errorf("the manual no longer says %q; update the allowance for %q", a.because, a.during)
		}
	}
}

func lists(list, name string) bool { return slices.Contains(strings.Fields(list), name) }

// allowed returns the reason of the first allowance for a procedure that fits, or "".
func (d *drill) allowed(procedure string, fits func(allowance) bool) string {
	for _, a := range allowances {
		if lists(a.during, procedure) && d.plan.has(a.part) && fits(a) && d.manual.says(a.because) {
			return a.because
		}
	}
	return ""
}

func (d *drill) allowedCalls(f *flow) string {
	return d.allowed(d.round.procedure.name, func(a allowance) bool {
		excepted := func(e event) bool { return a.except != "" && strings.Contains(e.Error, a.except) }
		few := a.atMost == 0 || len(f.failures) <= a.atMost
		return lists(a.calls, f.name) && few && !slices.ContainsFunc(f.failures, excepted)
	})
}

func (d *drill) allowedCopy(verifier string) string {
	return d.allowed(d.round.procedure.name, func(a allowance) bool { return lists(a.copies, verifier) })
}

func (d *drill) allowedConnection(proxy string) string {
	return d.allowed(d.round.procedure.name, func(a allowance) bool { return lists(a.open, proxy) })
}

func (d *drill) allowedFinding(f finding) bool {
	says := func(pattern string) bool { return regexp.MustCompile(pattern).MatchString(f.What) }
	if f.Where == "kube cluster west" && says(noAgentYet) { // it has no kubelet to start one
		return true
	}
	fits := func(a allowance) bool {
		return a.warning != "" && f.Severity == "warning" && says(a.warning)
	}
	causes := slices.Concat(d.played, d.wereAway)
	return slices.ContainsFunc(causes, func(cause string) bool { return d.allowed(cause, fits) != "" })
}
