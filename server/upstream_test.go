package server_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func x509By(w *world.World, state identity.AuthorityState) *identity.Authority {
	for _, a := range w.State.Authorities() {
		if a.Kind == identity.AuthorityX509 && a.State == state {
			return &a
		}
	}
	return nil
}

// pass moves the member's clock and has the leader look.
func pass(w *world.World, d time.Duration) {
	w.Ahead.Add(int64(d))
	w.Services.Authority.WakeUpstream()
}

func TestUpstreamMakesTheAuthority(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	a := x509By(w, identity.AuthorityActive)
	if a.Upstream != "test:upper" || !bytes.Equal(a.Roots[0], u.Root.Raw) {
		t.Fatalf("%+v", a)
	}
	if got := w.State.Bundle().X509; len(got) != 1 || !bytes.Equal(got[0], u.Root.Raw) {
		t.Fatalf("the bundle has %d roots", len(got))
	}
	servertest.Eventually(t, "the upstream knows the JWT keys", func() bool {
		u.Mu.Lock()
		defer u.Mu.Unlock()
		return len(u.Keys) == 1
	})
	// The CA pin is of the root that members' certificates end at.
	if _, err := w.Admin(t).GetBundle(servertest.Context(t), &adminv1.Empty{}); err != nil {
		t.Fatal(err)
	}
	list, err := w.Admin(t).ListAuthorities(servertest.Context(t), &adminv1.Empty{})
	if err != nil || len(list.Authorities) != 2 {
		t.Fatalf("%v, %v", list, err)
	}
	for _, x := range list.Authorities {
		if (x.Kind == "x509") != (x.Upstream == "test:upper") || x.Key != "sealed" || x.State != "active" {
			t.Errorf("%+v", x)
		}
	}
	if d := w.Server.Degraded(); len(d) != 0 {
		t.Errorf("degraded: %q", d)
	}
}

func TestNoAuthorityWithoutTheUpstream(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	u.Down = fmt.Errorf("%w: nobody there", identity.ErrUnavailable)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { w.Server.Run(ctx) })
	wg.Go(func() { w.Server.RunLeader(ctx) })
	defer wg.Wait()
	defer cancel()
	servertest.Eventually(t, "it says why it is not ready", func() bool {
		err := w.Server.Ready()
		return errors.Is(err, identity.ErrUnavailable) && strings.Contains(err.Error(), "nobody there") &&
			strings.Contains(err.Error(), "no x509 authority yet")
	})
	if x509By(w, identity.AuthorityActive) != nil {
		t.Fatal("it made a root for itself")
	}
	u.Set(func() { u.Down = nil })
	servertest.Eventually(t, "it is ready once the upstream is", func() bool { return w.Server.Ready() == nil })
	servertest.Eventually(t, "and is no longer degraded", func() bool { return len(w.Server.Degraded()) == 0 })
}

func TestUpstreamGoneDegradesFirst(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	u.Set(func() { u.Down = fmt.Errorf("%w: it is away", identity.ErrUnavailable) })
	servertest.Eventually(t, "it says that it is degraded", func() bool {
		d := w.Server.Degraded()
		return len(d) == 1 && strings.Contains(d[0], "it is away")
	})
	if err := w.Server.Ready(); err != nil {
		t.Fatal(err)
	}
	pass(w, 8*24*time.Hour) // past half its life
	servertest.Eventually(t, "it says that nothing was signed", func() bool {
		d := w.Server.Degraded()
		return len(d) == 3 && strings.Contains(d[0], "from the upstream CA has been failing") &&
			strings.Contains(d[2], "has not been renewed")
	})
	servertest.Eventually(t, "it still issues", func() bool { return w.Server.Ready() == nil })
	status, err := w.Admin(t).Status(servertest.Context(t), &adminv1.Empty{})
	if err != nil || !status.Issuing || len(status.Degraded) != 3 {
		t.Errorf("%v, %v", status, err)
	}
	u.Set(func() { u.Down = nil })
	servertest.Eventually(t, "all is well again", func() bool {
		pass(w, time.Minute)
		return len(w.Server.Degraded()) == 0
	})
}

func TestUpstreamIsNoLongerConfigured(t *testing.T) {
	w := world.New(t)
	if err := w.State.PutForeign(context.Background(), identity.Foreign{
		Source: identity.SourceUpstream, X509: [][]byte{servertest.NewUpstream(t).Root.Raw},
	}); err != nil {
		t.Fatal(err)
	}
	w.Start(t)
	servertest.Eventually(t, "what it vouched for is forgotten", func() bool { return len(w.State.Foreign()) == 0 })
}

// The member's loops do not run here, so it never hears from the upstream, like a follower.
func TestFollowerLearnsTheUpstreamsRevokedKeys(t *testing.T) {
	w := world.New(t)
	stolen := []byte("stolen")
	for _, revoked := range [][]byte{[]byte("another key"), stolen} {
		w.State.Must(w.State.PutForeign(t.Context(), identity.Foreign{
			Source: identity.SourceUpstream, RevokedKeys: [][]byte{distrust.Hash(revoked)},
		}))
		w.Server.LoadAuthorities()
		if got, want := w.Config.Compromised.Has(stolen), bytes.Equal(revoked, stolen); got != want {
			t.Errorf("after %q was revoked: the stolen key is listed = %t, want %t", revoked, got, want)
		}
	}
}
