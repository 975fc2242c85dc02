package authn

import (
	"errors"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

// records is a state with one record of most kinds, which a test edits directly. The real store's indexes and
// generations often refuse a credential as well, and would hide a condition that is missing from the Checker.
type records struct {
	*world
	State

	authority identity.AuthorityState
	agent     identity.Agent
	entry     identity.Entry
	cluster   identity.KubeCluster
	provider  identity.Provider
	account   identity.ACMEAccount
	bindings  []identity.RoleBinding
	members   []identity.Member
	scopes    map[string]*identity.Scope
	revoked   *revocation.Set

	shown Principal
	door  Door
}

func newRecords(t *testing.T) *records {
	w := &world{
		t: t, now: time.Now().Truncate(time.Second),
		pods: map[string]bool{"u": true}, barrier: func() error { return nil },
	}
	r := &records{
		world: w, authority: identity.AuthorityActive,
		agent:    identity.Agent{ID: agentID, Kind: "kube", Generation: 1},
		entry:    identity.Entry{ID: "e", SPIFFEID: adminID, Selectors: podSelectors, PowerGeneration: 1},
		cluster:  identity.KubeCluster{Name: "k", Generation: 1},
		provider: identity.Provider{Name: "corp", Since: 1, Agents: true, Login: &identity.Login{}},
		account:  identity.ACMEAccount{Name: "hosts", SPIFFEID: adminID},
		scopes:   map[string]*identity.Scope{"shop": {Name: "shop"}, "pay": {Name: "pay"}},
	}
	w.Checker = New(Config{
		TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"), Now: func() time.Time { return w.now },
		State: r, Providers: r, Accounts: r, Cluster: w, Pods: w,
		CheckAccount: func(*identity.ACMEAccount) error { return nil },
	})
	return r
}

func foundIf[T any](record *T, found bool) (*T, bool) {
	if !found {
		return nil, false
	}
	return record, true
}

func (r *records) Agent(id string) (*identity.Agent, bool) {
	return foundIf(&r.agent, id == r.agent.ID)
}
func (r *records) Entry(id string) (*identity.Entry, bool) {
	return foundIf(&r.entry, id == r.entry.ID)
}

func (r *records) KubeClusters() []identity.KubeCluster { return []identity.KubeCluster{r.cluster} }
func (r *records) Providers() []identity.Provider       { return []identity.Provider{r.provider} }
func (r *records) ACMEAccounts() []identity.ACMEAccount { return []identity.ACMEAccount{r.account} }
func (r *records) RoleBindings() []identity.RoleBinding { return r.bindings }
func (r *records) Members() []identity.Member           { return r.members }
func (r *records) Revocations() *revocation.Set         { return r.revoked }

func (r *records) NodeBanned(_, _ string) bool                { return false }
func (r *records) BannedWith(*identity.Agent) (string, bool)  { return "", false }
func (r *records) AdminEntries(string) []*identity.Entry      { return []*identity.Entry{&r.entry} }
func (r *records) DownstreamEntries(string) []*identity.Entry { return []*identity.Entry{&r.entry} }

func (r *records) Scope(name string) (*identity.Scope, bool) {
	return r.scopes[name], r.scopes[name] != nil
}

func (r *records) KubeCluster(name string) (*identity.KubeCluster, bool) {
	return foundIf(&r.cluster, name == r.cluster.Name)
}

func (r *records) Provider(name string) (*identity.Provider, bool) {
	return foundIf(&r.provider, name == r.provider.Name)
}

func (r *records) ACMEAccount(name string) (*identity.ACMEAccount, bool) {
	return foundIf(&r.account, name == r.account.Name)
}

func (r *records) Authorities() []identity.Authority {
	return []identity.Authority{{ID: "root", Kind: identity.AuthorityX509, State: r.authority}}
}

// Tagged answers as if all tags were equal, which its contract allows.
func (r *records) Tagged(table origin.Table, _ uint32) []string {
	if table == origin.EndedNodes {
		return nil
	}
	return []string{agentID, "e", "hosts"}
}

// showPodSVID shows the SVID that pod u gets through the agent.
func (r *records) showPodSVID(d Door) {
	from := origin.Workload{Entry: &r.entry, Agent: &r.agent, Cluster: &r.cluster, Selectors: podSelectors}
	digests := r.Digests(spiffeid.RequireFromString(adminID), from)
	r.show(d, adminID, origin.Origin{Basis: from.Basis(), Digests: digests})
}

func (r *records) showAgentSVID() {
	r.show(Agent, agentID, origin.Origin{Digests: AgentDigests(&r.agent)})
}

func (r *records) show(d Door, id string, o origin.Origin) { r.door, r.shown = d, r.svid(id, o) }

type changes map[string]func(*records)

// wantAfter checks that the credential which setUp shows is accepted, and what the answer is after each change alone.
func wantAfter(t *testing.T, setUp func(*records), want error, all changes) {
	t.Helper()
	for name, change := range all {
		r := newRecords(t)
		setUp(r)
		if _, err := r.Confirm(t.Context(), r.shown, r.door); err != nil {
			t.Fatalf("before any change: got %v, want the credential to be accepted", err)
		}
		change(r)
		if _, err := r.Confirm(t.Context(), r.shown, r.door); !errors.Is(err, want) {
			t.Errorf("%s: got the error %v, want %v", name, err, want)
		}
	}
}

func (r *records) revocationOf(id string) revocation.Record {
	return revocation.Record{ID: id, Before: r.now.Add(time.Hour), ExpiresAt: r.now.Add(48 * time.Hour), Revision: 9}
}
