package admission

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/servertest"
)

// returning is an agent on record that attests again, an hour later.
type returning struct {
	*servertest.Member
	agent    identity.Agent // as its evidence describes it
	revision uint64         // that it knows
	barrier  func() error
}

func (r *returning) put(a identity.Agent) uint64 {
	a, err := r.State.PutAgent(r.T.Context(), a)
	r.State.Must(err)
	return a.Revision
}

// lagging has the member learn of something only when it asks the leader.
func lagging(of func(r *returning, ctx context.Context, id string) error) func(*returning) {
	return func(r *returning) {
		r.barrier = func() error { return of(r, context.Background(), r.agent.ID) }
	}
}

// onRecord makes a change to both the record and the evidence.
func onRecord(change func(*returning)) func(*returning) {
	return func(r *returning) { change(r); r.revision = r.put(r.agent) }
}

type accessFunc func(*identity.Agent) error

func (f accessFunc) CheckAgent(a *identity.Agent) error { return f(a) }

func TestWhoReturnsWithoutAWrite(t *testing.T) {
	const unwritten, written, refused = "admitted without a write", "written", "refused"
	ban := func(r *returning, ctx context.Context, id string) error { return r.State.BanAgent(ctx, id) }
	evict := func(r *returning, ctx context.Context, id string) error { return r.State.EvictAgent(ctx, id) }
	instance := func(age time.Duration) func(*returning) {
		return onRecord(func(r *returning) {
			r.agent = identity.Agent{
				ID: r.TD.IDString() + "/countersign/agent/aws/i-1", Kind: node.KindAWS,
				AttestedAt: r.Now.Add(time.Hour - age), Provider: "aws", ProviderSince: 1,
			}
			_, r.agent.Key = servertest.NewKey(r.T)
		})
	}
	for name, tt := range map[string]struct {
		meanwhile func(*returning)
		want      string
	}{
		"the same process": {func(*returning) {}, unwritten},
		"without a leader": {
			func(r *returning) { r.barrier = func() error { return identity.ErrUnavailable } }, unwritten,
		},
		"a barrier that fails": {func(r *returning) { r.barrier = func() error { return errors.New("x") } }, refused},
		"a new process":        {func(r *returning) { r.revision = 0 }, written},
		"replaced":             {func(r *returning) { r.put(r.agent) }, written},
		"replaced, unheard": {
			lagging(func(r *returning, ctx context.Context, _ string) error {
				return servertest.ErrOf(r.State.PutAgent(ctx, r.agent))
			}), written,
		},
		"a copy elsewhere": {func(r *returning) { r.agent.Address = "192.0.2.2" }, written},
		"another account":  {func(r *returning) { r.agent.KubeAccount = "ns/other" }, written},
		"other selectors":  {func(r *returning) { r.agent.Selectors = nil }, written},
		"evicted":          {func(r *returning) { r.State.Must(evict(r, t.Context(), r.agent.ID)) }, written},
		"evicted, unheard": {lagging(evict), written},
		"banned, unheard":  {lagging(ban), refused},
		"banned, and it knows the ban's revision": {func(r *returning) {
			r.State.Must(ban(r, t.Context(), r.agent.ID))
			r.revision = r.State.Revision()
		}, refused},
		"its node is banned, unheard": {func(r *returning) {
			other := r.agent
			other.ID += "-other"
			r.put(other)
			r.barrier = func() error { return ban(r, t.Context(), other.ID) }
		}, refused},
		"an instance":                    {instance(time.Hour), unwritten},
		"an instance whose token is due": {instance(instanceTokenAge), written},
		"an instance with another key": {func(r *returning) {
			instance(time.Hour)(r)
			_, r.agent.Key = servertest.NewKey(r.T)
		}, refused},
	} {
		t.Run(name, func(t *testing.T) {
			r := &returning{Member: servertest.NewMember(t), barrier: func() error { return nil }}
			r.agent = identity.Agent{
				ID: r.TD.IDString() + "/countersign/agent/kube/c/n", Kind: node.KindKube, AttestedAt: r.Now,
				KubeCluster: "c", KubeNode: "n", KubeAccount: "ns/agent", Address: "192.0.2.1",
				Selectors: []identity.Selector{"agent:kind:kube"},
			}
			r.revision = r.put(r.agent)
			tt.meanwhile(r)
			r.Now = r.Now.Add(time.Hour)
			r.agent.AttestedAt = r.Now
			checker := authn.New(authn.Config{State: r.State, Now: r.Self.Now})
			s := New(Config{
				Self: r.Self, State: r.State, RPC: r.RPC,
				ReadBarrier: func(context.Context) error { return r.barrier() },
				Access: accessFunc(func(a *identity.Agent) error {
					bare := *a // no kube cluster or provider is registered
					bare.KubeAccount, bare.Provider = "", ""
					return checker.CheckAgent(&bare)
				}),
			})
			a, err := s.readmit(t.Context(), r.agent, r.revision)
			got := refused
			if stored, _ := r.State.Agent(r.agent.ID); err == nil {
				if got = unwritten; stored.Revision != r.revision && stored.AttestedAt.Equal(r.Now) {
					got = written
				}
				if a.Revision != stored.Revision || got == unwritten && r.State.Revision() != r.revision {
					t.Errorf("the agent is told revision %d, its record has %d, and the state %d",
						a.Revision, stored.Revision, r.State.Revision())
				}
			}
			if got != tt.want {
				t.Errorf("%s (%v), want %s", got, err, tt.want)
			}
		})
	}
}

func TestBarrierIsSharedOnlyBeforeItBegins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b sharedBarrier
		ends, answers := make(chan error), make(chan error, 3)
		barrier := func(ctx context.Context) error {
			select {
			case err := <-ends:
				return err
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		for range cap(answers) {
			go func() { answers <- b.wait(t.Context(), barrier, time.Second) }()
			synctest.Wait()
		}
		ends <- nil
		got := []error{<-answers}
		ends <- identity.ErrUnavailable
		got = append(got, <-answers, <-answers)
		if want := []error{nil, identity.ErrUnavailable, identity.ErrUnavailable}; !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
		if err := b.wait(t.Context(), barrier, time.Second); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("without an answer: %v", err)
		}
	})
}
