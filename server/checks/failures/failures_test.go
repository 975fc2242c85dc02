package failures

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
)

type world struct {
	state.Reader
	nodev1.NodeServer
	t       *testing.T
	tracker *Tracker
	now     time.Duration
	handle  func(context.Context) error
	stored  *identity.Agent

	nodeBanned bool
}

func newWorld(t *testing.T) *world {
	w := &world{t: t}
	w.tracker = New(Config{
		State: w, HomeCluster: "main", HomeAccounts: []string{"chart/agent"},
		Uptime: func() time.Duration { return w.now },
	})
	return w
}

func (w *world) Attest(s attestStream) error               { return w.handle(s.Context()) }
func (w *world) Agent(string) (*identity.Agent, bool)      { return w.stored, w.stored != nil }
func (w *world) BannedWith(*identity.Agent) (string, bool) { return "", false }
func (w *world) NodeBanned(_, _ string) bool               { return w.nodeBanned }

func (w *world) SecretNames(_, _ string, _ int) ([]string, string, error) { return nil, "", nil }

func (w *world) DecideSecret([]string, string, secret.Capability) secret.Decision {
	return secret.Decision{}
}

func (w *world) KubeCluster(string) (*identity.KubeCluster, bool) {
	return &identity.KubeCluster{AgentAccounts: []string{"registered/agent"}}, true
}

type proof = func(context.Context, identity.Agent)

func (w *world) attest(prove proof, a identity.Agent, outcome error) {
	w.handle = func(ctx context.Context) error {
		prove(ctx, a)
		return outcome
	}
	if err := w.tracker.Observe(w).Attest(observedStream{ctx: w.t.Context()}); (err == nil) != (outcome == nil) {
		w.t.Fatalf("Attest returned %v, want %v", err, outcome)
	}
}

func (w *world) refuse(pause time.Duration, prove proof, all ...identity.Agent) {
	for range minRefusals {
		w.now += pause
		for _, a := range all {
			w.attest(prove, a, fmt.Errorf("%w: run: `rm`", identity.ErrDenied))
		}
	}
}

func (w *world) want(when, severities string) {
	w.t.Helper()
	var x checks.Report
	w.tracker.Examine(w.t.Context(), &x)
	var got []string
	for _, f := range x.Findings {
		got = append(got, f.Severity)
		if strings.Contains(f.What, "`") {
			w.t.Errorf("%s: got %q, want no suggested command", when, f.What)
		}
	}
	if strings.Join(slices.Compact(got), " ") != severities || x.Omitted > 0 {
		w.t.Errorf("%s: found %q and %d more, want %q", when, got, x.Omitted, severities)
	}
}

func pod(cluster, account string) identity.Agent {
	return identity.Agent{ID: "n", KubeCluster: cluster, KubeNode: "n", KubeAccount: account}
}

func TestWhoCausesAWarning(t *testing.T) {
	instance := identity.Agent{ID: "i", Provider: "aws", Key: []byte("agent")}
	otherKey := identity.Agent{ID: "i", Provider: "aws", Key: []byte("pod")}
	for name, c := range map[string]struct {
		prove  proof
		agent  identity.Agent
		stored *identity.Agent
		want   string
	}{
		"no valid evidence":            {func(context.Context, identity.Agent) {}, instance, nil, ""},
		"ordinary pod":                 {Identified, pod("main", "shop/web"), nil, "notice"},
		"account of the chart":         {Identified, pod("main", "chart/agent"), nil, "warning"},
		"that name in another cluster": {Identified, pod("west", "chart/agent"), nil, "notice"},
		"registered account":           {Identified, pod("west", "registered/agent"), nil, "warning"},
		"provider without agents":      {Identified, instance, nil, "notice"},
		"instance without a record":    {Accepted, instance, nil, "notice"},
		"new machine with a TPM":       {Accepted, identity.Agent{ID: "m", Kind: "tpm"}, nil, "warning"},
		"instance with its key":        {Accepted, instance, &instance, "warning"},
		"instance that renews":         {Renewing, instance, &instance, "warning"},
		"pod with its node's token":    {Accepted, otherKey, &instance, "notice"},
	} {
		w := newWorld(t)
		w.stored = c.stored
		w.refuse(time.Second, c.prove, c.agent)
		w.want(name+", briefly", "")
		w.refuse(minSpacing, c.prove, c.agent)
		w.want(name, c.want)
	}
}

func TestPodWithTheInstancesTokenDoesNotHideItsAgent(t *testing.T) {
	w := newWorld(t)
	w.stored = &identity.Agent{ID: "i", Provider: "aws", Key: []byte("agent")}
	w.refuse(minSpacing, Accepted, *w.stored, identity.Agent{ID: "i", Provider: "aws", Key: []byte("pod")})
	w.want("while both are refused", "warning notice")
}

func TestFindingEndsWithTheRefusals(t *testing.T) {
	a := pod("main", "chart/agent")
	for name, end := range map[string]func(*world){
		"admitted":           func(w *world) { w.attest(Accepted, a, nil) },
		"admitted elsewhere": func(w *world) { w.stored = &identity.Agent{Revision: 7} },
		"banned":             func(w *world) { w.stored = &identity.Agent{Banned: true} },
		"node banned":        func(w *world) { w.nodeBanned = true },
		"gone":               func(w *world) { w.now += maxPause },
	} {
		w := newWorld(t)
		w.refuse(5*time.Minute, Identified, a)
		w.now += 5 * time.Minute
		w.want("between two restarts of the pod", "warning")
		end(w)
		w.want(name, "")
	}
}

// Each burst is what an agent meets while the members restart.
func TestSeparateOutagesDoNotAddUp(t *testing.T) {
	w := newWorld(t)
	for range 2 {
		w.now += 5 * time.Minute
		w.refuse(time.Second, Accepted, pod("main", "chart/agent"))
		w.want("after a burst", "")
	}
}

func TestOrdinaryPodsNeitherRaiseNorHideAWarning(t *testing.T) {
	w := newWorld(t)
	var pods []identity.Agent
	for i := range maxCallers + 10 {
		pods = append(pods, pod("main", fmt.Sprint("shop/", i)))
	}
	w.refuse(minSpacing, Identified, pods...)
	w.want("with many pods", "notice")
	w.refuse(minSpacing, Identified, append(pods, pod("main", "chart/agent"))...)
	w.want("with an agent among them", "warning notice")
	if got := len(w.tracker.others); got != maxCallers {
		t.Errorf("%d pods are remembered, want %d", got, maxCallers)
	}
}
