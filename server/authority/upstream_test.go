package authority

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/server/servertest"
)

// TestEndedRootsOfTheUpstream: one that has ended never gets into the bundle, and one that ends leaves it.
func TestEndedRootsOfTheUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		ended, ends := servertest.RootUntil(t, time.Now().Add(-time.Hour)),
			servertest.RootUntil(t, time.Now().Add(2*time.Hour))
		u.Old = [][]byte{ended, ends}
		w.start(t)
		bundle := func() [][]byte { return w.State.Bundle().X509 }
		servertest.Eventually(t, "the bundle has what the upstream tells", func() bool {
			return contains(bundle(), ends)
		})
		if len(bundle()) != 2 || contains(bundle(), ended) {
			t.Errorf("%d roots in the bundle, with the one that has ended: %t",
				len(bundle()), contains(bundle(), ended))
		}
		w.pass(3 * time.Hour)
		servertest.Eventually(t, "the other one leaves when it ends", func() bool {
			return len(bundle()) == 1 && bytes.Equal(bundle()[0], u.Root.Raw)
		})
	})
}

// An upstream that is configured during a migration from SPIRE stays out of the bundle, and the status says why.
func TestUpstreamWaitsForMigration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		w.srv.cfg.Upstream = nil
		w.State.Must(errors.Join(w.srv.EnsureAuthorities(t.Context()),
			w.State.PutMigration(t.Context(), identity.Migration{Phase: identity.MigrationActive})))
		w.srv.LoadAuthorities()
		w.srv.cfg.Upstream = u
		w.start(t)
		w.looked()
		if said := strings.Join(w.srv.Degraded(), "\n"); contains(w.State.Bundle().X509, u.Root.Raw) ||
			!strings.Contains(said, "Remove ca.upstream") || w.srv.CheckSigning() != nil {
			t.Fatalf("%d roots, and the status says %q", len(w.State.Bundle().X509), said)
		}
		w.State.Must(w.State.PutMigration(t.Context(),
			identity.Migration{Phase: identity.MigrationFinished, Revision: w.State.Migration().Revision}))
		if w.looked(); !contains(w.State.Bundle().X509, u.Root.Raw) {
			t.Error("the root stays out after the migration")
		}
	})
}

func TestLiveOr(t *testing.T) {
	now := time.Now()
	ended, live := servertest.RootUntil(t, now.Add(-time.Hour)), servertest.RootUntil(t, now.Add(time.Hour))
	for name, row := range map[string]struct {
		roots, known [][]byte
		want         int
	}{
		"one has ended":               {[][]byte{ended, live}, nil, 1},
		"by a clock that is doubted":  {[][]byte{ended, live}, [][]byte{ended}, 2},
		"all have ended: never empty": {[][]byte{ended}, nil, 1},
	} {
		if got := liveOr(row.roots, row.known, now); len(got) != row.want {
			t.Errorf("%s: %d roots", name, len(got))
		}
	}
	if _, since, until := identity.LiveRoots([][]byte{ended, live}, now); !since.Before(now) || !until.After(now) {
		t.Errorf("the same from %v to %v", since, until)
	}
}

func TestAuthorityIsRenewedAtHalfLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		w.start(t)
		first := w.x509By(identity.AuthorityActive).ID
		w.pass(4 * 24 * time.Hour)
		w.looked()
		if u.Signings() != 1 {
			t.Fatal("it was renewed before half its life")
		}
		w.pass(30 * time.Hour)
		// The root is the one that everybody knows: the new authority signs at once, the old one stays trusted.
		servertest.Eventually(t, "another authority signs", func() bool {
			a := w.x509By(identity.AuthorityActive)
			return a.ID != first && w.x509By(identity.AuthorityRetiring).ID == first
		})
		if n := len(w.State.Bundle().X509); n != 1 {
			t.Errorf("%d roots", n)
		}
	})
}

func TestNewRootIsOutBeforeItIsUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		w.start(t)
		first := w.x509By(identity.AuthorityActive).ID
		u.Set(func() { u.JWT = []identity.JWTKey{} })
		u.Rotate(t)
		servertest.Eventually(t, "an authority is prepared below the new root", func() bool {
			return w.x509By(identity.AuthorityPrepared) != nil
		})
		next := w.x509By(identity.AuthorityPrepared).ID
		if n := len(w.State.Bundle().X509); n != 2 {
			t.Fatalf("%d roots in the bundle", n)
		}
		w.pass(9 * time.Minute) // twice the hint is 10
		w.looked()
		if w.x509By(identity.AuthorityActive).ID != first {
			t.Fatal("it signs below a root that not everybody can know")
		}
		w.pass(61 * time.Second)
		servertest.Eventually(t, "it signs", func() bool { return w.x509By(identity.AuthorityActive).ID == next })
		// The old one's root is in the bundle for as long as something below it may live.
		if n := len(w.State.Bundle().X509); n != 2 {
			t.Errorf("%d roots in the bundle", n)
		}
		if n := u.Signings(); n != 2 {
			t.Errorf("the upstream signed %d times", n)
		}
	})
}

// contrary signs below one root and vouches for another.
type contrary struct {
	*servertest.Upstream
	other *servertest.Upstream
}

func (c contrary) Follow(ctx context.Context, _ <-chan identity.Below, tell func(*identity.Above, error)) error {
	tell(&identity.Above{Foreign: identity.Foreign{X509: [][]byte{c.other.Root.Raw}}}, nil)
	<-ctx.Done()
	return nil
}

func TestContraryUpstreamIsNotAskedAllTheTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		w.srv.cfg.Upstream = contrary{u, servertest.NewUpstream(t)}
		w.start(t)
		signed := u.Signings
		for range 3 { // each time that it may be asked again
			before := signed()
			servertest.Eventually(t, "it is asked again", func() bool {
				w.pass(time.Second)
				return signed() > before
			})
		}
		// After some rounds it is left alone for long, however often the loop looks.
		before := signed()
		for end := time.Now().Add(300 * time.Millisecond); time.Now().Before(end); time.Sleep(time.Millisecond) {
			w.srv.WakeUpstream()
		}
		if n := signed() - before; n > 2 { // one may have been under way
			t.Errorf("it was asked %d times at once", n)
		}
	})
}

func TestAnotherUpstreamIsConfigured(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		w.start(t)
		first := w.x509By(identity.AuthorityActive).ID
		u.Set(func() { u.Name = "test:other" })
		w.pass(time.Second)
		servertest.Eventually(t, "an authority of the other upstream", func() bool {
			a := w.x509By(identity.AuthorityActive)
			return a.ID != first && a.Upstream == "test:other"
		})
	})
}

func TestUpstreamAfterARootOfOurOwn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t, func(c *Config) { c.RootSettle = 3 * time.Minute })
		w.srv.cfg.Upstream = nil
		w.start(t)
		own := w.x509By(identity.AuthorityActive)
		w.srv.cfg.Upstream = u
		ctx, cancel := context.WithCancel(context.Background())
		var wg sync.WaitGroup
		wg.Go(func() { w.srv.RunUpstream(ctx) })
		defer wg.Wait()
		defer cancel()
		servertest.Eventually(t, "an authority is prepared below the upstream", func() bool {
			return w.x509By(identity.AuthorityPrepared) != nil
		})
		if w.x509By(identity.AuthorityActive).ID != own.ID || !contains(w.State.Bundle().X509, own.Cert) {
			t.Fatal("the own root is given up before its time")
		}
		servertest.Eventually(t, "it signs", func() bool {
			w.pass(time.Minute)
			return w.x509By(identity.AuthorityActive).Upstream == "test:upper"
		})
	})
}

func TestJWTKeysFromAbove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		_, pub := servertest.NewKey(t)
		u.JWT = []identity.JWTKey{{ID: "above", PublicKey: pub}}
		w.start(t)
		servertest.Eventually(t, "the key from above is in the bundle", func() bool {
			return bytes.Equal(w.State.Bundle().JWT["above"], pub)
		})
		// Our own key comes back from above: it is ours already.
		own := w.State.Authorities()[0]
		for _, a := range w.State.Authorities() {
			if a.Kind == identity.AuthorityJWT {
				own = a
			}
		}
		seq := w.State.Bundle().Sequence
		u.Set(func() { u.JWT = append(u.JWT, identity.JWTKey{ID: own.ID, PublicKey: own.PublicKey}) })
		w.pass(time.Hour) // the end that we give a key moves, and that alone changes nothing
		u.Poke()
		w.looked()
		if w.State.Bundle().Sequence != seq {
			t.Error("the bundle changed for nothing")
		}
		u.Set(func() { u.JWT = nil })
		servertest.Eventually(t, "the key is gone", func() bool { return w.State.Bundle().JWT["above"] == nil })
	})
}

// TestSignedBeforeTheSealChanged: a signed authority that could not be stored is discarded once the data key that seals
// it may have been dropped.
func TestSignedBeforeTheSealChanged(t *testing.T) {
	for _, rotated := range []bool{false, true} {
		up := servertest.NewUpstream(t)
		r := newRotor(t, func(c *Config) { c.Upstream = up })
		up.Now = r.srv.cfg.Now
		active, under := uint32(1), map[string]uint32{}
		r.srv.cfg.Keys.Seal = func(plain, ad []byte) ([]byte, error) {
			out, err := servertest.FakeSeal(plain, ad)
			under[string(out)] = active
			return out, err
		}
		r.srv.cfg.Keys.SealedBefore = func(a *identity.Authority) bool { return under[string(a.SealedKey)] != active }
		u := &upstreamLoop{Service: r.srv, up: up, since: map[string]time.Time{}}
		r.State.Log.Fail(identity.ErrUnavailable)
		if err := u.renew(t.Context(), nil, false); !errors.Is(err, identity.ErrUnavailable) || up.Signings() != 1 {
			t.Fatalf("without a majority: %v, signed %d", err, up.Signings())
		}
		r.State.Log.Fail(nil)
		if rotated {
			active = 2
		}
		if err := u.renew(t.Context(), nil, false); err != nil {
			t.Fatal(err)
		}
		if a := r.Active(x509Kind); under[string(a.SealedKey)] != active || (up.Signings() == 2) != rotated {
			t.Errorf("rotated %t: under data key %d, signed %d", rotated, under[string(a.SealedKey)], up.Signings())
		}
	}
}

func TestRestoredUpstreamRevivesNoKey(t *testing.T) {
	w, u := newUpperWorld(t)
	list := new(distrust.List)
	w.srv.cfg.Compromised = list
	_, stolen := servertest.NewKey(t)
	_, good := servertest.NewKey(t)
	root, err := x509.ParseCertificate(servertest.RootUntil(t, time.Now().Add(time.Hour)))
	w.State.Must(err)
	u.Compromised = [][]byte{distrust.Hash(stolen), distrust.Hash(root.RawSubjectPublicKeyInfo)}
	w.start(t)
	servertest.Eventually(t, "the revocation is seen", func() bool { return list.Has(stolen) })
	u.Set(func() {
		u.Compromised, u.Old = nil, [][]byte{root.Raw}
		u.JWT = []identity.JWTKey{{ID: "stolen", PublicKey: stolen}, {ID: "good", PublicKey: good}}
	})
	servertest.Eventually(t, "the restored bundle arrives", func() bool { return w.State.Bundle().JWT["good"] != nil })
	if b := w.State.Bundle(); b.JWT["stolen"] != nil || contains(b.X509, root.Raw) {
		t.Error("a compromised key is back in the bundle")
	}
	list.Add(distrust.Hash(u.Root.RawSubjectPublicKeyInfo))
	if n := len(list.Learn(w.State.Authorities())); n != 2 {
		t.Errorf("agents are told %d keys, want all but the root by which they verify the members", n)
	}
}

func TestUpstreamThatDoesNotSignFailsTheTask(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		u.Down = errors.New("it is sealed")
		var supervisor task.Supervisor
		go func() { _ = w.srv.RunUpstream(supervisor.Context(t.Context())) }()
		time.Sleep(task.ReportAfter + time.Second)
		if got := supervisor.Failing(); !slices.ContainsFunc(got, func(f task.Failure) bool {
			return f.ReportedBy == "issuing" && strings.Contains(f.Error, "cannot get a new authority signed")
		}) {
			t.Errorf("failing = %+v, want the renewal, reported by the check issuing", got)
		}
		u.Set(func() { u.Down = nil })
		u.Poke()
		time.Sleep(2 * upstreamRetryMost)
		if got := supervisor.Failing(); len(got) > 0 {
			t.Errorf("failing after the repair = %+v, want none", got)
		}
	})
}
