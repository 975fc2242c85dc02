package issuance

import (
	"errors"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/proto"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

type allowAll struct{ state authn.State }

func (a allowAll) Credentials() *authn.Checker {
	return authn.New(authn.Config{State: a.state, Now: time.Now})
}

func (allowAll) CheckGrant(*identity.Entry, spiffeid.ID, []identity.Selector) error { return nil }
func (allowAll) HasSecurity(rpc.Caller) bool                                        { return false }
func (allowAll) LiveAgent(rpc.Caller) (*identity.Agent, error)                      { return nil, nil }

// An SVID is signed only after both the ledger and the audit log have recorded it.
func TestRecordsBeforeSigning(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	diskErr := errors.New("no space left on device")
	s := New(Config{
		Self: m.Self, State: m.State, CA: m.CA, RPC: m.RPC, Audit: m.Audit, Access: allowAll{m.State}, Ready: m.Ready,
		Ledger: livesvids.NewLedger(livesvids.Config{
			Now: m.Self.Now, Keep: func(map[string]time.Time) error { return diskErr },
		}),
	})
	agent := m.Node("a")
	entry := identity.Entry{
		ID: "e", SPIFFEID: "spiffe://example.org/web",
		Selectors: []identity.Selector{"agent:kind:join_token", "unix:uid:7"},
	}
	m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, entry)))
	ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Agent}, Agent: &agent})
	issue := func(selector string, want error, records int) {
		t.Helper()
		resp, err := s.IssueJWT(ctx, &workloadv1.IssueJWTRequest{
			Audience: []string{"db"}, Evidence: &workloadv1.Evidence{Selectors: []string{selector}},
		})
		if n := len(m.Audit.Find(audit.IssueJWT, audit.OK)); !errors.Is(err, want) || n != records ||
			len(resp.GetSvids()) != records {
			t.Errorf("%d SVIDs, %d records, error %v; want %d and %v", len(resp.GetSvids()), n, err, records, want)
		}
	}
	issue("unix:uid:7", identity.ErrUnavailable, 0)
	diskErr, m.Audit.Down = nil, servertest.ErrAuditDown
	issue("unix:uid:7", servertest.ErrAuditDown, 0)
	m.Audit.Down = nil
	issue("unix:uid:8", identity.ErrDenied, 0)
	issue("unix:uid:7", nil, 1)
}

// A refusal ends an identity, so a member that has just started must not refuse a token.
func TestNoRefusalBeforeClustersAreLoaded(t *testing.T) {
	m := servertest.NewMember(t)
	pods, err := kube.New(kube.Config{Log: m.Self.Log, Now: m.Self.Now})
	m.State.Must(err)
	s := New(Config{Self: m.Self, State: m.State, Pods: pods, RPC: &rpc.Server{}})
	for _, want := range []error{identity.ErrUnavailable, identity.ErrInvalid} {
		if _, err := s.VerifyToken(t.Context(), rpc.Agent, []byte("a.b.c")); !errors.Is(err, want) {
			t.Errorf("%v, want %v", err, want)
		}
		s.LoadClusters()
	}
}

// FuzzEvidence takes any message as evidence: without a token, an agent can say nothing that it would have to prove.
func FuzzEvidence(f *testing.F) {
	f.Fuzz(func(t *testing.T, raw []byte) {
		var ev workloadv1.Evidence
		if proto.Unmarshal(raw, &ev) != nil {
			return
		}
		ev.Token = ""
		sel, err := (&Service{}).Prove(t.Context(), rpc.Call{
			Caller: rpc.Caller{Kind: rpc.Agent},
			Agent:  &identity.Agent{Selectors: []identity.Selector{"agent:kind:kube"}},
		}, &ev)
		for _, s := range sel {
			if err != nil || s.Proven() && s != "agent:kind:kube" {
				t.Fatalf("proven: %v (error %v)", sel, err)
			}
		}
		if _, err := New(Config{Providers: endedProviders{}}).Prove(t.Context(),
			rpc.Call{Caller: rpc.Caller{Kind: rpc.Guest}}, &ev); err == nil {
			t.Fatal("a guest has proved something without a token")
		}
	})
}
