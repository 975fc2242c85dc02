package identities_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest/world"
)

// silentWorld can have a member that does not answer. It counts the questions to it that precede the next write.
type silentWorld struct {
	*world.ScopeWorld
	silentSince atomic.Uint64 // a revision; 0: there is no such member
	askedFirst  atomic.Int32
}

func newSilentWorld(t *testing.T) *silentWorld {
	w := &silentWorld{}
	w.ScopeWorld = world.NewRevocationWorld(t, func(c *server.Config) {
		members := c.Cluster.Members
		c.Cluster.Members = func() []peers.MemberStatus {
			if w.silentSince.Load() != 0 {
				return append(members(), peers.MemberStatus{ID: "down"})
			}
			return members()
		}
		c.Cluster.Dial = func(context.Context, identity.Member) (*grpc.ClientConn, error) {
			if w.State.Revision() == w.silentSince.Load() {
				w.askedFirst.Add(1)
			}
			return nil, identity.ErrUnavailable
		}
	})
	return w
}

func TestPersonIsRevokedBeforeAnyMemberIsAsked(t *testing.T) {
	w := newSilentWorld(t)
	w.MustLogIn(world.Claims{"email": "alice@example.org"})
	w.silentSince.Store(w.State.Revision())
	made, err := adminv1.NewRevocationsClient(w.Root).CreateRevocation(t.Context(),
		&world.Revoking{Person: "alice@example.org"})
	w.OK(made, err)
	if w.askedFirst.Load() > 0 {
		t.Error("another member was asked first, want the revocation in force before that")
	}
	if stored, _ := w.State.Revocation(made.Name); len(stored.People) != 1 {
		t.Errorf("people = %q, want alice's subject", stored.People)
	}
	if said := strings.Join(made.Warnings, "\n"); !strings.Contains(said, "member down") || made.Report == nil {
		t.Errorf("warnings = %q and report = %v, want a report and the silent member", said, made.Report)
	}
}

func TestRevocationAwaitsASilentMemberOnlyIfItDecides(t *testing.T) {
	// A search for a person asks two questions, and one for a serial number one. Only the second search waits.
	const none, briefly, fully = 0, 2, 4
	const address, name, key = "alice@example.org", "李明", "the revocation's name"
	person := func(name string, block time.Duration) *world.Revoking {
		return &world.Revoking{Person: name, Block: durationpb.New(block)}
	}
	for label, c := range map[string]struct {
		earlier, req    *world.Revoking
		strict, refused bool
		asks            int32
	}{
		"strictly":                 {req: person(address, time.Hour), strict: true, asks: briefly},
		"a name that is not ASCII": {req: person(name, time.Hour), asks: none},
		"such a name again": {
			earlier: person(name, time.Hour), req: &world.Revoking{Person: name}, asks: briefly,
		},
		"another name of its spelling": {
			earlier: person(name, time.Hour), req: person("王伟", time.Hour), refused: true, asks: fully,
		},
		"strictly, such a name of nobody": {
			req: person("王伟", time.Hour), strict: true, refused: true, asks: fully,
		},
		"the end of a block":       {earlier: person(address, time.Hour), req: person(address, 0), asks: fully},
		"the same by its key":      {earlier: person(address, time.Hour), req: person(key, 0), asks: none},
		"an unknown serial number": {req: &world.Revoking{Serial: "4f1c9a60d2e87b35"}, refused: true, asks: fully / 2},
		"the same by force":        {req: &world.Revoking{Serial: "4f1c9a60d2e87b35", Force: true}, asks: briefly / 2},
	} {
		t.Run(label, func(t *testing.T) {
			w, ctx := newSilentWorld(t), t.Context()
			client := adminv1.NewRevocationsClient(w.Root)
			w.MustLogIn(world.Claims{"email": address, "name": name})
			if c.earlier != nil {
				made, err := client.CreateRevocation(ctx, c.earlier)
				w.OK(made, err)
				if c.req.Person == key {
					c.req.Person = made.Name
				}
			}
			if c.strict {
				ctx = metadata.AppendToOutgoingContext(ctx, api.EffectsKey, api.EffectsStrict)
			}
			w.silentSince.Store(w.State.Revision())
			made, err := client.CreateRevocation(ctx, c.req)
			if wrote := w.State.Revision() != w.silentSince.Load(); (err != nil) != c.refused || wrote == c.refused {
				t.Errorf("error = %v, and written = %t; want it refused: %t", err, wrote, c.refused)
			}
			if asks := w.askedFirst.Load(); asks != c.asks {
				t.Errorf("the silent member was asked %d times before the write, want %d", asks, c.asks)
			}
			if said := fmt.Sprint(made.GetWarnings(), err); !strings.Contains(said, "member down") {
				t.Errorf("the answer is %s, want the silent member named", said)
			}
			if err == nil && made.Report == nil {
				t.Error("there is no report, want one, since another call would wait again")
			}
		})
	}
}
