package agent

import (
	"bytes"
	"crypto"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/cache"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
)

// twenty is an agent with an open stream of one workload, which has twenty entries and has had them for ten minutes.
type twenty struct {
	*cluster
	t      *testing.T
	m      *member
	a      *running
	w      *watcher
	grants []testGrant
	has    []identity.X509SVID

	writesMu sync.Mutex
	writes   map[string]int // by the name of the state's file
}

func entryNumber(i int) testGrant {
	return testGrant{entry: fmt.Sprint("e-", i), id: fmt.Sprint("spiffe://example.org/", i)}
}

func withTwenty(t *testing.T, test func(*twenty)) {
	synctest.Test(t, func(t *testing.T) {
		x := &twenty{cluster: newCluster(t), t: t, writes: map[string]int{}}
		x.keeps, x.ownTTL, x.m = true, 24*time.Hour, x.memoryMember("m")
		for i := range 20 {
			x.grants = append(x.grants, entryNumber(i))
		}
		x.grant("web", x.grants...) // this sets their revisions
		cfg := x.config()
		cfg.StateDir = memoryDir(t)
		a := must(New(cfg))
		write := a.dir.Write
		a.dir.Write = func(path string, data []byte, perm os.FileMode) error {
			x.writesMu.Lock()
			x.writes[filepath.Base(path)]++
			x.writesMu.Unlock()
			return write(path, data, perm)
		}
		x.a = start(t, a)
		x.w = watchUpdates(t, a, caller("web"))
		x.expect("at first", 20)
		time.Sleep(10 * time.Minute)
		x.takeWrites()
		test(x)
	})
}

func (x *twenty) takeWrites() map[string]int {
	synctest.Wait()
	x.writesMu.Lock()
	defer x.writesMu.Unlock()
	defer clear(x.writes)
	return maps.Clone(x.writes)
}

// change gives the workload these entries, and tells the agent.
func (x *twenty) change(grants []testGrant) {
	x.grants = slices.Clone(grants)
	x.grant("web", x.grants...)
	x.pushChanged(false)
	synctest.Wait()
}

func (x *twenty) add(i int) { x.change(append(x.grants, entryNumber(i))) }

// expect requires an update with the entries in their order, in which exactly so many SVIDs are new, and have a key
// that the workload did not have. The members must have signed no more than that.
func (x *twenty) expect(when string, want int) {
	x.t.Helper()
	if signed := x.expectNew(when, want); signed != want {
		x.t.Errorf("%s: the members signed %d SVIDs, want %d", when, signed, want)
	}
}

func (x *twenty) expectNew(when string, want int) (signed int) {
	x.t.Helper()
	got, fresh := x.w.next().SVIDs, 0
	if !slices.EqualFunc(got, x.grants, func(s identity.X509SVID, g testGrant) bool {
		return s.EntryID == g.entry && s.EntryRevision == g.revision && s.ID.String() == g.id
	}) {
		x.t.Fatalf("%s: %d SVIDs that do not fit the entries %v", when, len(got), x.grants)
	}
	for _, s := range got {
		if slices.ContainsFunc(x.has, func(o identity.X509SVID) bool { return bytes.Equal(o.Chain[0], s.Chain[0]) }) {
			continue
		}
		fresh++
		if slices.ContainsFunc(x.has, func(o identity.X509SVID) bool { return bytes.Equal(o.Key, s.Key) }) {
			x.t.Errorf("%s: the new SVID of %s has an old key", when, s.ID)
		}
	}
	if fresh != want {
		x.t.Errorf("%s: %d new SVIDs, want %d", when, fresh, want)
	}
	synctest.Wait()
	x.locked(func() { signed, x.signed = x.signed, 0 })
	x.has = got
	return signed
}

func TestOnlyWhatChangedIsSigned(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		x.add(20)
		x.expect("a new entry", 1)
		x.change(append([]testGrant{entryNumber(21)}, x.grants...))
		x.expect("a new default", 1)
		edited := slices.Clone(x.grants)
		edited[5].revision, edited[5].id = 0, "spiffe://example.org/renamed"
		x.change(edited)
		x.expect("a changed entry", 1)
		x.change(x.grants[2:])
		x.expect("two deleted entries", 0)
		if use, _ := x.said(x.ca.ID()); use.GetSvids() != 21 {
			x.t.Errorf("the agent reports %v, want 20 SVIDs and its own", use)
		}
		if s := x.a.Status(); s.X509Issued != 23 || len(x.a.Notes()) > 0 {
			x.t.Errorf("%d SVIDs counted as issued and the notes %q, want 23 and none", s.X509Issued, x.a.Notes())
		}
	})
}

func TestChangesDoNotPostponeTheRenewal(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		for i := range 16 { // until minute 26, and a renewal is due from minute 27 to 33
			x.add(20 + i)
			x.expect("a new entry", 1)
			time.Sleep(time.Minute)
		}
		time.Sleep(7*time.Minute + time.Second)
		x.expect("at the first half-life", 36)
		x.w.quiet()
	})
}

func TestAShortLivedEntryAdvancesTheRenewal(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		short := entryNumber(20)
		short.ttl = 2 * time.Minute
		x.change(append(x.grants, short))
		x.expect("a new entry", 1)
		time.Sleep(67 * time.Second)
		x.expect("at its half-life", 21)
	})
}

func TestAMemberWithoutFingerprintsSignsAll(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		for i, keeps := range []bool{false, true} {
			x.locked(func() { x.keeps = keeps })
			x.add(20 + i)
			x.expect("at or after a member of 0.4.0", 21+i)
		}
		x.add(22)
		x.expect("after the upgrade", 1)
	})
}

func TestARevocationKeepsNothing(t *testing.T) {
	t.Run("of a kept SVID", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			x.add(20)
			x.expect("a new entry", 1)
			x.revoke(bySerial(x.has[3].Chain[0]))
			x.expect("the revocation", 21)
		})
	})
	t.Run("of an ended SVID whose key is kept", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			stolen := x.has[0]
			x.change(x.grants[1:])
			x.expect("the deletion", 0)
			x.revoke(bySerial(stolen.Chain[0]))
			x.expect("the revocation", 19)
			x.add(20)
			x.expect("a new entry", 1)
		})
	})
	t.Run("of an ended SVID whose key has ended", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			x.add(20)
			x.expect("a new entry", 1)
			stolen := x.has[20]
			x.change(x.grants[:20])
			x.expect("its deletion", 0)
			x.revoke(bySerial(stolen.Chain[0]))
			x.w.quiet()
		})
	})
	t.Run("during the request", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			stolen, hang := x.has[0], make(chan struct{})
			x.m.set(func() { x.m.hangIssue = hang })
			x.change(x.grants[1:]) // as after a block
			x.revoke(bySerial(stolen.Chain[0]))
			close(hang)
			x.expect("the revocation", 19)
		})
	})
}

func TestKeptSVIDsInARotation(t *testing.T) {
	t.Run("count for their authority", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			next := agenttest.NewCA()
			x.rotate(next, false, 0)
			x.expect("the new bundle", 0)
			x.add(20)
			x.expect("a new entry", 1)
			time.Sleep(cache.UsesEvery)
			synctest.Wait()
			old, _ := x.said(x.ca.ID())
			if fresh, _ := x.said(next.ID()); old.GetSvids() != 21 || fresh.GetSvids() != 1 {
				x.t.Errorf("the agent reports %v and %v, want 20 old SVIDs and its own, and a new one", old, fresh)
			}
		})
	})
	t.Run("are not tainted ones", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			x.rotate(agenttest.NewCA(), true, 1000*time.Hour)
			x.expect("the new bundle", 0)
			x.add(20)
			x.expect("a new entry", 21)
		})
	})
}

func TestAFalseConfirmationIsRefused(t *testing.T) {
	for name, spoil := range map[string]func(*workloadv1.X509SVID){
		"fingerprint": func(s *workloadv1.X509SVID) { s.Fingerprint++ },
		"entry":       func(s *workloadv1.X509SVID) { s.EntryId += "x" },
		"revision":    func(s *workloadv1.X509SVID) { s.EntryRevision++ },
		"ID":          func(s *workloadv1.X509SVID) { s.SpiffeId += "x" },
	} {
		t.Run(name, func(t *testing.T) {
			withTwenty(t, func(x *twenty) {
				x.locked(func() { x.bad = func(r *workloadv1.X509Result, _ crypto.PublicKey) { spoil(r.Svids[0]) } })
				x.add(20)
				x.w.end(identity.ErrUnavailable)
			})
		})
	}
}

func TestSVIDsWithTwoKeysSurviveARestart(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		x.add(20)
		x.expect("a new entry", 1)
		x.a.halt()
		x.a = run(x.t, x.a.cfg)
		x.w = watchUpdates(x.t, x.a.Agent, caller("web"))
		x.expect("after the restart", 0)
		x.add(21)
		x.expect("the saved state has no fingerprints", 22)
	})
}

// beginEpoch raises the sequence, as after a restart of the members that has lost so many revisions.
func (x *twenty) beginEpoch(lost uint64) {
	x.locked(func() {
		b := *x.bundle
		b.Sequence += identity.RecoveredBy
		x.bundle, x.revision = &b, x.revision-lost
	})
	x.pushState()
	synctest.Wait()
}

func TestAnEpochWithoutLossStoresOnlyItsSequence(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		token := func() string {
			return must(x.a.FetchJWT(x.t.Context(), caller("web"), []string{"x"}, spiffeid.ID{}))[0].Token
		}
		before := token()
		x.beginEpoch(0)
		time.Sleep(time.Minute)
		x.w.quiet()
		if got, want := x.takeWrites(), map[string]int{"trust.json": 1, "position.json": 1}; !maps.Equal(got, want) {
			x.t.Errorf("the agent wrote %v, want %v", got, want)
		}
		if token() != before {
			x.t.Error("the workload has a new JWT-SVID, want the cached one")
		}
		if got := current(x.t, x.a.Agent, caller("web")).Bundles[td].Sequence; got != 1+identity.RecoveredBy {
			x.t.Errorf("a new caller gets sequence %d, want the new one", got)
		}
		x.add(20)
		x.expect("a new entry", 1)
	})
}

func TestAfterALossNothingIsKept(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		x.add(20)
		x.expect("a new entry", 1)
		x.pushState()
		x.beginEpoch(3)
		x.change(x.grants[:20])
		x.expect("without the lost entry", 20)
	})
}
