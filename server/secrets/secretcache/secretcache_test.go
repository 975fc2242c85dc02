package secretcache

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/seal"
	"countersign.io/countersign/store/storetest"
	"countersign.io/countersign/store/txn"
)

const (
	name  = "shop/a"
	ended = secretv1.CopyState_COPY_STATE_ENDED
	valid = secretv1.CopyState_COPY_STATE_VALID
	lost  = secretv1.CopyState_COPY_STATE_LOST
)

type alone struct{ peers.Asked }

func (alone) Members() []peers.MemberStatus { return nil }

// world has one secret, and one holder of a copy.
type world struct {
	*Service
	t        *testing.T
	state    *storetest.State
	envelope secret.Envelope
	now      time.Time
	copy     secretv1.Copy
}

func newWorld(t *testing.T) *world {
	m := servertest.NewMember(t)
	ring, err := seal.NewKeyring()
	m.State.Must(err)
	w := &world{
		t: t, state: m.State, now: time.Now(),
		envelope: secret.Envelope{TrustDomain: m.Self.TrustDomain, Wrap: ring.Seal, Unwrap: ring.Open},
	}
	m.Self.Now = func() time.Time { return w.now }
	w.Service = New(Config{Self: m.Self, State: m.State, Cluster: alone{}})
	w.do("restart")
	return w
}

func (w *world) do(steps string) {
	ctx := w.t.Context()
	for step := range strings.FieldsSeq(steps) {
		old, _ := w.state.Secret(name) // nil if there is none
		switch step {
		case "put":
			p, err := w.envelope.Seal(old, name, []byte("v"), w.now, time.Time{}, "")
			w.state.Must(err)
			w.state.Must(servertest.ErrOf(w.state.PutSecret(ctx, p)))
		case "read":
			got := &secretv1.Secret{Name: name, Id: old.LastID}
			w.AddReceipt(got)
			w.copy.Receipt = got.Receipt
		case "read-ahead": // of a write that this state never gets
			at := w.state.History().Now
			w.copy.Receipt = secretcopy.Receipt{
				ID: "LOST", Sequence: at.Sequence, Revision: at.Revision + 1, ExpiresAt: w.now.Add(time.Hour),
			}.String()
		case "restart":
			w.state.Must(w.state.BeginEpoch(ctx, epoch.Break{Cause: epoch.Restart, At: w.now}))
		case "destroy":
			w.state.Must(servertest.ErrOf(w.state.DestroySecret(ctx, name, 0, "")))
		case "destroy-oldest":
			w.state.Must(servertest.ErrOf(w.state.DestroySecret(ctx, name, old.Versions[0].Number, "")))
		case "destroy-unreported", "try-destroy":
			call := ctx
			if step == "try-destroy" {
				call = txn.Trial(ctx)
			}
			if err := w.Destroy(call, name, identity.ErrNotFound); !errors.Is(err, identity.ErrNotFound) {
				w.t.Errorf("%s: got %v, want not found", step, err)
			} else if !strings.Contains(err.Error(), "still removes any copies") {
				w.t.Errorf("%s: got %v, want it to say whether copies are withdrawn", step, err)
			}
		case "destroy-many-others":
			for i := range 1300 {
				w.state.Must(w.state.DestroySecretCopies(ctx, fmt.Sprint("other/", i)))
			}
		case "wait":
			w.now = w.now.Add(time.Hour)
		default:
			w.t.Fatalf("unknown step %s", step)
		}
	}
}

func (w *world) want(want secretv1.CopyState) {
	w.t.Helper()
	if got, err := w.Judge(name, "web", &w.copy, w.now); got != want || err != nil {
		w.t.Errorf("the copy is %v, %v; want %v", got, err, want)
	}
}

func (w *world) wantFinding(text string) {
	w.t.Helper()
	var x checks.Report
	w.Examine(w.t.Context(), &x)
	if (len(x.Findings) == 0) != (text == "") || !strings.Contains(fmt.Sprint(x.Findings), text) {
		w.t.Errorf("findings = %v, want %q", x.Findings, text)
	}
}

func TestWhichCopiesStay(t *testing.T) {
	for _, c := range []struct {
		steps string
		want  secretv1.CopyState
	}{
		{"put", ended}, // without a receipt
		{"put read put restart", valid},
		{"put read put destroy-oldest", ended},
		{"put read destroy restart", ended},
		{"put read restart destroy put", ended},
		{"read-ahead", lost},
		{"read-ahead restart", lost},
		{"put read-ahead restart restart", lost},
		{"put destroy read-ahead restart", lost},
		{"put put put read-ahead restart destroy-oldest destroy-oldest", lost},
		{"read-ahead restart try-destroy", lost},
		{"put read-ahead restart put", valid},
		{"put read-ahead restart put destroy-oldest", valid},
		{"put read-ahead restart destroy", ended},
		{"put read-ahead restart destroy put put destroy-oldest", ended},
		{"read-ahead restart destroy-unreported", ended},
		{"put read-ahead restart destroy destroy-many-others", ended},
		{"read-ahead restart wait", ended},
	} {
		t.Run(c.steps, func(t *testing.T) {
			w := newWorld(t)
			w.do(c.steps)
			w.want(c.want)
		})
	}
}

func TestCheckSaysWhyACopyStays(t *testing.T) {
	w := newWorld(t)
	w.do("read-ahead restart")
	w.want(lost)
	w.wantFinding("A copy is still held by web")
	w.state.Must(w.Destroy(t.Context(), name, identity.ErrNotFound))
	w.Apply([]identity.Change{{Secret: name}})
	w.want(ended)
	w.do("put read put")
	w.want(valid)
	w.wantFinding("")
	w.copy.Fault = "no such\x1b field"
	w.want(valid)
	w.wantFinding("the last good value is still in use by web: no such? field")
	w.do("wait")
	w.wantFinding("")
}

func TestRepairEndsTheFindingOfAnUnusableVersion(t *testing.T) {
	w := newWorld(t)
	w.do("put read put")
	w.copy.Fault = "version 2 cannot be used: no such field"
	w.want(valid)
	w.wantFinding("version 2 cannot be used")

	w.do("put")
	w.Apply([]identity.Change{{Secret: name}})
	w.want(valid) // this read gets the holder version 3
	w.wantFinding("")
}

func TestTeamSeesItsSecretWithOnlyItsOwnAgent(t *testing.T) {
	const agent = "spiffe://example.org/countersign/agent/join/host"
	all := []*memberv1.CopyReport{{Name: "shop/db", Holder: Holder("web", agent), Detail: agent + " lacks a field"}}
	check := checks.List{checks.New("secrets", checks.OfRecords(func(ctx context.Context, x *checks.Report) {
		checks.About(ctx, x, checks.Secret("shop/db"), func() { addFinding(x, all) })
	}))}
	shop := scope.Set{{Secrets: []string{"shop/"}, Selectors: []identity.Selector{"agent:label:team:shop"}}}

	for label, want := range map[identity.Selector]bool{"agent:label:team:shop": true, "agent:label:team:pay": false} {
		find := func(string) (*identity.Agent, bool) {
			return &identity.Agent{Selectors: []identity.Selector{label}}, true
		}
		var x checks.Report
		check.Runnable(find)[0].Run(scope.With(t.Context(), shop), &x)
		if got := x.Findings[0].What; strings.Contains(got, agent) != want || !strings.Contains(got, "by web") {
			t.Errorf("got %q, want the workload, and the agent: %t", got, want)
		}
	}
}
