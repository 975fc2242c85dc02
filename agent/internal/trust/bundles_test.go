package trust

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
)

// An older agent's push of what ends is no reason to drop the newer one's; a newer number is.
func TestEndingOfTheSameBundle(t *testing.T) {
	ca := agenttest.NewCA()
	first := must(NewBundles(nil, td, ca.Bundle(), nil))
	with := func(seq uint64, e ...identity.Ending) *identity.Bundle {
		b := *ca.Bundle()
		b.Sequence, b.Ending = seq, e
		return must(api.BundleFromWire(api.BundleToWire(&b)))
	}
	tainted := must(NewBundles(first, td, with(1, identity.Ending{ID: "x", Tainted: true, Spread: time.Second}), nil))
	if tainted == first || !tainted.Ending["x"].Tainted || tainted.Ending["x"].Spread != time.Second {
		t.Errorf("%+v", tainted.Ending)
	}
	if again := must(NewBundles(tainted, td, with(1, identity.Ending{ID: "x", Tainted: true, Spread: time.Second}),
		nil)); again != tainted {
		t.Error("the same again is something new")
	}
	if old := must(NewBundles(tainted, td, with(0), nil)); old != tainted {
		t.Error("an older bundle takes it back")
	}
	if !slices.Equal(slices.Collect(maps.Keys(tainted.Ending)), []string{"x"}) {
		t.Errorf("%v", tainted.Ending)
	}
}

// TestEndedRootsAreNotShown looks at what programs see, before and after a root ends.
func TestEndedRootsAreNotShown(t *testing.T) {
	other := spiffeid.RequireTrustDomainFromString("other.org")
	now := time.Now()
	live, ended, ends := agenttest.NewCA().Root.Raw, agenttest.RootUntil(now.Add(-time.Hour)),
		agenttest.RootUntil(now.Add(time.Hour))
	own := &identity.Bundle{TrustDomain: td, Sequence: 1, X509: [][]byte{live, ended, ends}}
	partner := &identity.Bundle{TrustDomain: other, Sequence: 1, X509: [][]byte{ends}}
	trust := must(NewBundles(nil, td, own, []*identity.Bundle{partner}))
	for _, row := range []struct {
		name         string
		at           time.Time
		own, partner int
	}{
		{"now", now, 2, 1},
		{"later", now.Add(2 * time.Hour), 1, 0},
		{"the clock is set back", now, 2, 1},
	} {
		s := trust.ServedAt(row.at)
		if a, b := len(s.all[td].X509), len(s.all[other].X509); a != row.own || b != row.partner ||
			len(s.ownOnly[td].X509) != a {
			t.Errorf("%s: %d roots of ours and %d of the partner's, want %d and %d",
				row.name, a, b, row.own, row.partner)
		}
		if trust.ServedAt(row.at.Add(time.Second)) != s {
			t.Errorf("%s: another answer though nothing has ended", row.name)
		}
	}
	if len(trust.Own.X509) != 3 {
		t.Error("the agent's own bundle was changed")
	}
	if all := must(NewBundles(nil, td, &identity.Bundle{TrustDomain: td, Sequence: 1, X509: [][]byte{ended}},
		nil)); len(all.ServedAt(now).all[td].X509) != 1 {
		t.Error("the bundle of the own trust domain became empty")
	}
}

var td = agenttest.TrustDomain()

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func TestExtendedRootIsNoNewCluster(t *testing.T) {
	root := roottest.New(t)
	for want, next := range map[bool]roottest.Root{true: root.Extended(t), false: roottest.New(t)} {
		a, b := &identity.Bundle{X509: [][]byte{root.Raw}}, &identity.Bundle{X509: [][]byte{next.Raw}}
		if got := SharesAuthority(a, b); got != want {
			t.Errorf("SharesAuthority = %t, want %t", got, want)
		}
		if sameContent(a, b) {
			t.Error("the bundles count as equal, want workloads to receive the new certificate")
		}
	}
}

func TestIssuerIsVerifiedOncePerSetOfRoots(t *testing.T) {
	i := newIssuance()
	chain := [][]byte{i.ca.Issuer.Raw}
	first := must(i.bundles.issuer(chain, i.now))

	restarted := i.ca.Bundle()
	restarted.Sequence++
	next := must(NewBundles(i.bundles, td, restarted, nil))
	if must(next.issuer(chain, i.now)).pool != first.pool {
		t.Error("the issuer was verified again, although only the sequence has changed")
	}

	rotated := agenttest.NewCA().Bundle()
	rotated.Sequence = restarted.Sequence + 1
	if _, err := must(NewBundles(next, td, rotated, nil)).issuer(chain, i.now); err == nil {
		t.Error("the issuer is still accepted after its root has left the bundle")
	}
}
