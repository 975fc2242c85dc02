package directory

import (
	"context"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
)

// fakeAgent serves one stream of the directory, on which it sends whatever the test pushes.
type fakeAgent struct {
	grpc.ClientStream
	ctx       context.Context
	responses chan *meshv1.ResolveResponse
}

func (a *fakeAgent) Resolve(ctx context.Context, _ ...grpc.CallOption) (meshv1.Directory_ResolveClient, error) {
	a.ctx = ctx
	return a, nil
}

func (a *fakeAgent) Send(*meshv1.ResolveRequest) error { return nil }

func (a *fakeAgent) Recv() (*meshv1.ResolveResponse, error) {
	select {
	case r := <-a.responses:
		return r, nil
	case <-a.ctx.Done():
		return nil, a.ctx.Err()
	}
}

func TestNamespaceIsFollowedAfterALapse(t *testing.T) {
	const strict, permissive = true, false
	for name, before := range map[string][]bool{"a running proxy": {permissive}, "a proxy that waits to start": nil} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := New(func() spiffeid.TrustDomain { return spiffeid.RequireTrustDomainFromString("example.org") })
				agent := &fakeAgent{responses: make(chan *meshv1.ResolveResponse)}
				var modes []bool
				go d.FollowNamespace(t.Context(), "bakery", func(m mesh.NamespaceMode) {
					modes = append(modes, m.Strict)
				})
				go func() { _ = d.cache.Follow(t.Context(), agent) }()
				synctest.Wait()
				label := func(strict bool, ranges ...string) {
					agent.responses <- &meshv1.ResolveResponse{Problem: new(""), Answers: []*meshv1.Answer{{
						Key:   mesh.Key{Namespace: "bakery"}.String(),
						About: &meshv1.Answer_Namespace{Namespace: &meshv1.Namespace{Strict: strict, Ranges: ranges}},
					}}}
					synctest.Wait()
				}
				expect := func(when string, more ...bool) {
					t.Helper()
					if want := slices.Concat(before, more); !slices.Equal(modes, want) {
						t.Fatalf("%s, the proxy was told strict = %v, want %v", when, modes, want)
					}
				}
				for _, mode := range before {
					label(mode)
				}

				agent.responses <- &meshv1.ResolveResponse{Problem: new(errcode.ErrJoinLapsed.Error())}
				time.Sleep(time.Hour)
				synctest.Wait()
				expect("during the lapse")

				label(strict)
				expect("after the label became strict", strict)
				label(strict, "10.0.0.0/8")
				expect("after only the ranges changed", strict)
				time.Sleep(time.Minute) // the cache holds back a weaker answer at the start of a stream
				label(permissive)
				expect("after the label became permissive", strict, permissive)
			})
		})
	}
}

func TestALapseOutlastsTheAgentsRestart(t *testing.T) {
	for before, want := range map[error]bool{errcode.ErrJoinLapsed: true, context.Canceled: false} {
		d := New(nil)
		d.cache.SetCause(before)
		d.noteAgentAway(codes.Unavailable, "down")
		if got := d.JoinLapsed(); got != want {
			t.Errorf("after the problem %q, the join has lapsed: %t, want %t", before, got, want)
		}
	}
}

func TestEgressFollowsTheLabel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := New(func() spiffeid.TrustDomain { return spiffeid.RequireTrustDomainFromString("example.org") })
		d.OutsideHosts = []mesh.OutsideHost{{Name: "db.example.com", Port: 443}}
		agent := &fakeAgent{responses: make(chan *meshv1.ResolveResponse)}
		var mode mesh.NamespaceMode
		go d.FollowNamespace(t.Context(), "bakery", func(m mesh.NamespaceMode) { mode = m })
		go d.cache.Follow(t.Context(), agent)
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		synctest.Wait()

		ranges := []string{"10.0.0.0/16"}
		for _, c := range []struct {
			answer     *meshv1.Namespace
			restricted bool
		}{
			{&meshv1.Namespace{Strict: true, Ranges: ranges}, true},
			{&meshv1.Namespace{Strict: true, Ranges: ranges, PermissiveEgress: true}, false},
			{nil, true},
		} {
			agent.responses <- &meshv1.ResolveResponse{Answers: []*meshv1.Answer{{
				Key: mesh.Key{Namespace: "bakery"}.String(), About: &meshv1.Answer_Namespace{Namespace: c.answer},
			}}}
			time.Sleep(time.Minute)
			synctest.Wait()
			if !mode.Strict || mode.Restricted() != c.restricted {
				t.Errorf("%v gives the mode %+v, want strict, and restricted: %t", c.answer, mode, c.restricted)
			}
			if _, err := d.Dialled(ended, netip.MustParseAddrPort("192.0.2.1:443"), nil); (err != nil) != c.restricted {
				t.Errorf("%v and a silent agent give the error %v, want one: %t", c.answer, err, c.restricted)
			}
		}
	})
}
