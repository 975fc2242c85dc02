package authority

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// A downstream cluster takes part in its upstream's rotations through a report (identity.Below), which its leader sends
// whenever it changes. The upstream waits for two things in it: that all parties of this cluster have the upstream's
// new bundle, and later that this cluster no longer depends on the upstream's old authority. A change to
// ML-DSA waits for a third: that this cluster has changed too.

// report returns the present report.
func (u *upstreamLoop) report() identity.Below {
	authorities := u.cfg.State.Authorities()
	var signers []string
	for _, a := range authorities {
		if a.State.Vouched() && a.Kind == identity.AuthorityX509 {
			if id := signerOf(&a); id != "" {
				signers = append(signers, id)
			}
		}
	}

	// A prepared authority is not enough, because only the activation shows that this cluster's own downstream clusters
	// have followed. All parties must also have the keys that were held back until then.
	followed := slices.DeleteFunc(u.postQuantumKinds(), func(kind identity.AuthorityKind) bool {
		return slices.Contains(u.ackedHeld, kind)
	})
	return identity.Below{
		Acked: u.acked, Uses: merged(signers, nil), Keys: keysForUpstream(authorities), PostQuantum: followed,
	}
}

// keysForUpstream returns the trusted JWT keys. An upstream ends the stream of a cluster that sends more than
// maxDownstreamKeys, so beyond that number the keys that were retired first are left out.
func keysForUpstream(authorities []identity.Authority) (keys []identity.JWTKey) {
	trusted := slices.DeleteFunc(slices.Clone(authorities), func(a identity.Authority) bool {
		return a.Kind != identity.AuthorityJWT || !a.State.Vouched()
	})

	if len(trusted) > maxDownstreamKeys {
		priority := func(a identity.Authority) int64 {
			switch a.State {
			case identity.AuthorityActive:
				return math.MaxInt64
			case identity.AuthorityPrepared:
				return math.MaxInt64 - 1
			}
			return a.RetiredAt.Unix()
		}
		slices.SortStableFunc(trusted, func(a, b identity.Authority) int {
			return cmp.Compare(priority(b), priority(a))
		})
		trusted = trusted[:maxDownstreamKeys]
	}

	for _, a := range trusted {
		keys = append(keys, identity.JWTKey{ID: a.ID, PublicKey: a.PublicKey, NotAfter: a.NotAfter})
	}
	return keys
}

// sendReport sends the report to the upstream if it has changed, or if a new bundle lacks one of its keys. An upstream
// cluster judges keys only when they arrive, and may by now accept an ML-DSA key that it has held back.
func (u *upstreamLoop) sendReport() {
	report := u.report()
	if u.reports == nil || len(report.Keys) == 0 {
		return
	}
	above := u.upstreamView().above
	offerAgain := above.Sequence != u.sentAt && slices.ContainsFunc(report.Keys, func(k identity.JWTKey) bool {
		return !slices.ContainsFunc(above.JWT, func(o identity.JWTKey) bool { return o.ID == k.ID })
	})
	if u.sent != nil && sameReport(*u.sent, report) && !offerAgain {
		return
	}

	select { // only the newest report matters
	case <-u.reports:
	default:
	}
	u.reports <- report
	u.sent, u.sentAt = &report, above.Sequence
}

func sameReport(a, b identity.Below) bool {
	sameKey := func(a, b identity.JWTKey) bool {
		return a.ID == b.ID && bytes.Equal(a.PublicKey, b.PublicKey) && a.NotAfter.Equal(b.NotAfter)
	}
	return a.Acked == b.Acked && slices.Equal(a.Uses, b.Uses) && slices.EqualFunc(a.Keys, b.Keys, sameKey) &&
		slices.Equal(a.PostQuantum, b.PostQuantum)
}

// acknowledge puts the upstream's latest bundle into the report once all parties have it. It reports whether any party
// is still missing.
func (u *upstreamLoop) acknowledge(ctx context.Context) (waits bool) {
	upToDate := u.awaited <= u.acked && slices.Equal(u.held, u.ackedHeld)
	if upToDate || u.awaited == 0 { // only an upstream cluster's bundle has a sequence
		return false
	}

	now := u.cfg.Now()
	if u.awaitsFetches(now) {
		return true
	}
	g := u.cfg.Gates.sequenceGate(ctx, u.awaitedOwn, now)
	if !g.open() {
		return true
	}
	if g.timed { // the gate relied on the clock to skip some parties
		if _, err := u.cfg.Clock.KnownTime(ctx); err != nil {
			return true
		}
	}

	u.acked, u.ackedHeld = u.awaited, u.held
	return false
}

// awaitsFetches reports whether this cluster's own partners, ACME hosts and kubelets still need time to fetch a new
// root or JWT key. They also verify the upstream's workloads.
func (u *upstreamLoop) awaitsFetches(now time.Time) bool {
	active, ok := u.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return false
	}
	// seen is zero for a key that is not new.
	awaits := func(kind identity.AuthorityKind, key string, seen time.Time) bool {
		if seen.IsZero() {
			return false
		}
		fetchTime, _ := u.cfg.Gates.fetchTime(kind, true)
		isRecent := !seen.After(now) && now.Sub(seen) < fetchTime
		kubelets := u.cfg.Gates.kubeletGate(u.cfg.Gates.cfg.KubeletsNeed(kind, key))
		return isRecent || !kubelets.open()
	}

	u.noteRoots(active, now)
	for root, seen := range u.since {
		if awaits(identity.AuthorityX509, root, seen) {
			return true
		}
	}
	return slices.ContainsFunc(u.upstreamBundle().JWT, func(k identity.JWTKey) bool {
		return awaits(identity.AuthorityJWT, k.ID, u.upstream.publishedAt(k.ID))
	})
}
