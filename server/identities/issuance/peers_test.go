package issuance

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

// grantingState adds kube clusters and ACME accounts to a state.
type grantingState struct {
	State
	clusters []identity.KubeCluster
	accounts []identity.ACMEAccount
}

func (s *grantingState) KubeClusters() []identity.KubeCluster { return s.clusters }
func (s *grantingState) ACMEAccounts() []identity.ACMEAccount { return s.accounts }

func TestCheckPeersNamesOnlyWhatNothingGrants(t *testing.T) {
	const td = "spiffe://example.org"
	m := servertest.NewMember(t).WithAuthorities()
	create := func(name, path string, expires time.Time) {
		m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
			ID: name, SPIFFEID: td + path, ExpiresAt: expires,
			Selectors: []identity.Selector{"agent:kind:join_token", "unix:uid:7"},
		})))
	}
	create("plain", "/web", time.Time{})
	create("template", "/units/{systemd:unit}", time.Time{})
	create("expiring", "/temporary", m.Now.Add(time.Hour))
	m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
		ID: "withdrawn", SPIFFEID: td + "/former", Selectors: []identity.Selector{"k8s:ns:shop", identity.Withdrawn},
	})))

	barrier := func() error { return nil }
	self := m.Self
	self.Now = func() time.Time { return m.Now.Add(2 * time.Hour) }
	s := New(Config{
		Self: self, RPC: m.RPC, Ready: m.Ready, ReadBarrier: func(context.Context) error { return barrier() },
		Providers: endedProviders{},
		State: &grantingState{
			State: m.State, accounts: []identity.ACMEAccount{{SPIFFEID: td + "/nginx"}},
			clusters: []identity.KubeCluster{{Name: "prod", DefaultID: "/{k8s:cluster}/ns/{k8s:ns}"}, {Name: "bare"}},
		},
	})
	agent := m.Node("a")
	ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Agent}, Agent: &agent})
	check := func(wantErr error, want []string, ids ...string) {
		t.Helper()
		got, err := s.CheckPeers(ctx, &workloadv1.CheckPeersRequest{SpiffeIds: ids})
		if !errors.Is(err, wantErr) || !slices.Equal(got.GetWithdrawn(), want) {
			t.Errorf("CheckPeers(%q) = %q, %v; want %q, %v", ids, got.GetWithdrawn(), err, want, wantErr)
		}
	}

	granted := []string{td + "/web", td + "/units/a.service", td + "/prod/ns/shop", td + "/nginx"}
	gone := []string{td + "/deleted", td + "/temporary", td + "/web/below", td + "/staging/ns/shop", td + "/former"}
	check(nil, gone, slices.Concat(granted, gone)...)

	barrier = func() error { return errors.New("no leader") }
	check(identity.ErrUnavailable, nil, td+"/deleted")
	check(nil, nil, granted...)

	barrier = func() error { // this member was behind
		create("late", "/late", time.Time{})
		return nil
	}
	check(nil, nil, td+"/late")

	check(identity.ErrInvalid, nil, "spiffe://partner.example/web")
	check(identity.ErrInvalid, nil, td+"/*")
	check(identity.ErrInvalid, nil, slices.Repeat(granted[:1], identity.MaxCheckedPeers+1)...)

	ctx = rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Guest}})
	check(identity.ErrUnauthenticated, nil, td+"/web")
}
