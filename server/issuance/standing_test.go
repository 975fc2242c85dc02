package issuance

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
)

// ground is what SVIDs rest on: one entry, one agent, one kube cluster and its pods.
type ground struct {
	State
	revision uint64
	entry    *identity.Entry
	agents   []*identity.Agent
	clusters []identity.KubeCluster
	pods     map[string]bool // whether it runs
	blind    bool            // the watch is down
	restart  bool
}

func (g *ground) Revision() uint64                        { return g.revision }
func (g *ground) KubeClusters() []identity.KubeCluster    { return g.clusters }
func (g *ground) NodeBanned(_, node string) bool          { return node == "n" && g.agents[0].Banned }
func (g *ground) PodRuns(_, uid string) bool              { return g.pods[uid] }
func (g *ground) Entry(id string) (*identity.Entry, bool) { return g.entry, g.entry.ID == id }
func (g *ground) KnownPods(string) ([]string, bool) {
	return slices.Collect(maps.Keys(g.pods)), !g.blind
}
func (g *ground) Agents(string, int) ([]*identity.Agent, string) { return g.agents, "" }

func (g *ground) Entries(string, int) ([]*identity.Entry, string) {
	return []*identity.Entry{g.entry}, ""
}

func (g *ground) KubeCluster(name string) (*identity.KubeCluster, bool) {
	if len(g.clusters) == 0 || g.clusters[0].Name != name {
		return nil, false
	}
	return &g.clusters[0], true
}

func (g *ground) checkServed(string) error {
	if len(g.agents) == 0 || g.agents[0].Banned {
		return identity.ErrDenied
	}
	return nil
}

func TestStanding(t *testing.T) {
	const id = "spiffe://example.org/web"
	self := servertest.NewMember(t).Self
	for name, row := range map[string]struct {
		change func(*ground)
		ends   string
	}{
		"another lifetime":       {func(g *ground) { g.entry.X509TTL = time.Hour }, ""},
		"entry made anew":        {func(g *ground) { g.entry.ID = "f" }, "process pod unwatched"},
		"entry for others":       {func(g *ground) { g.entry.Selectors = nil }, "process pod unwatched"},
		"entry expired":          {func(g *ground) { g.entry.ExpiresAt = time.Unix(1, 0) }, "process pod unwatched"},
		"no default":             {func(g *ground) { g.clusters[0].DefaultID = "" }, "agentless"},
		"ban":                    {func(g *ground) { g.agents[0].Banned = true }, "process pod agentless unwatched"},
		"eviction":               {func(g *ground) { g.agents = nil }, "process pod unwatched"},
		"pod gone and forgotten": {func(g *ground) { delete(g.pods, "u") }, "pod agentless"},
		"pod gone, watch down":   {func(g *ground) { g.pods["u"], g.blind = false, true }, "pod agentless"},
		"watch never up":         {func(g *ground) { g.pods, g.blind, g.restart = nil, true, true }, ""},
		"gone before a restart":  {func(g *ground) { g.pods, g.restart = nil, true }, "pod agentless"},
		"cluster removed":        {func(g *ground) { g.clusters, g.pods = nil, nil }, "pod agentless unwatched"},
	} {
		g := &ground{
			entry:    &identity.Entry{ID: "e", SPIFFEID: id, Selectors: []identity.Selector{"unix:uid:1"}},
			agents:   []*identity.Agent{{ID: "a", KubeCluster: "k", KubeNode: "n"}},
			clusters: []identity.KubeCluster{{Name: "k", DefaultID: identity.DefaultKubeID}},
			pods:     map[string]bool{"u": true, "a twin": true},
		}
		s, agent := New(Config{Self: self, State: g}), rpc.Call{Agent: g.agents[0]}
		pod := []identity.Selector{"k8s:cluster:k", "k8s:node-name:n", "k8s:pod-uid:u"}
		svids := map[string]identity.Basis{"minted": {}, "unwatched": s.basisOf(agent, g.entry, pod)}
		g.clusters[0].Kubeconfig = "in-cluster"
		svids["process"], svids["pod"] = s.basisOf(agent, g.entry, nil), s.basisOf(agent, g.entry, pod)
		svids["agentless"] = s.basisOf(rpc.Call{}, s.defaultEntry("k"), pod)
		if text, _ := svids["pod"].MarshalText(); string(text) != "79c813b1ca9781120bfe935e" {
			t.Fatalf("SVIDs from before an upgrade would be refused: the basis is now %s", text)
		}
		standing := s.Standing(g, g, g.checkServed)
		for _, ends := range [][]string{nil, strings.Fields(row.ends)} {
			for kind, b := range svids {
				err := standing.Check(id, b)
				if unseen := errors.Is(err, identity.ErrNotFound); unseen && len(g.pods) > 0 ||
					!unseen && err != nil && g.restart {
					t.Errorf("%s, %s: %v; want ErrNotFound only for a pod that was never seen", name, kind, err)
				}
				if errors.Is(err, identity.ErrDenied) != slices.Contains(ends, kind) {
					t.Errorf("%s, %s: %v; want an end of %v", name, kind, err, ends)
				}
			}
			row.change(g)
			if g.revision++; g.restart {
				standing = s.Standing(g, g, g.checkServed)
			}
		}
	}
}

func TestANewEntryNeedsNoNewTable(t *testing.T) {
	const id = "spiffe://example.org/web"
	g := &ground{entry: &identity.Entry{ID: "old", SPIFFEID: id}, agents: []*identity.Agent{{ID: "a"}}}
	s := New(Config{Self: servertest.NewMember(t).Self, State: g})
	standing := s.Standing(g, g, g.checkServed)
	check := func(e *identity.Entry) error {
		return standing.Check(id, s.basisOf(rpc.Call{Agent: g.agents[0]}, e, nil))
	}
	if err := check(g.entry); err != nil {
		t.Fatal(err)
	}
	table, next := standing.entries.last.Load(), &identity.Entry{ID: "new", SPIFFEID: id}
	g.entry, g.revision = next, 1
	standing.Apply([]identity.Change{{NewEntry: next}})
	if err := check(next); err != nil || standing.entries.last.Load() != table {
		t.Errorf("the check says %v; the table is kept: %v", err, standing.entries.last.Load() == table)
	}
	g.entry, g.revision = &identity.Entry{ID: "other"}, 2
	if err := check(next); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("a noted entry that is gone: %v", err)
	}
}
