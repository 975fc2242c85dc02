package store

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// refreshHint is how often a consumer should read the bundle again (SPIFFE Trust Domain and Bundle, section 4.1.2).
const refreshHint = 5 * time.Minute

// trust holds the bundle and the records from which it is built.
type trust struct {
	authorities []*identity.Authority
	foreign     []*identity.Foreign
	migration   *identity.Migration // nil: there never was one
	bundle      *identity.Bundle
	// forWorkloads is bundle with SPIRE's keys merged in, or bundle itself.
	forWorkloads *identity.Bundle
}

// build makes the bundles from the records.
func (v *trust) build(td spiffeid.TrustDomain, level uint32, sequence uint64) {
	v.bundle = makeBundle(td, level, v.authorities, v.foreign)
	v.bundle.FromSPIRE, v.bundle.HeldBack = spireKeys(v.bundle, v.migration), v.migration.HeldBack()
	v.setSequence(sequence)
}

func (v *trust) setSequence(sequence uint64) {
	v.bundle.Sequence = sequence
	v.forWorkloads = v.bundle.ForWorkloads()
}

type raiseSequenceData struct {
	To uint64 `json:"to"`
}

func loadTrust(t state, td spiffeid.TrustDomain, level uint32) (*trust, error) {
	v := new(trust)
	var err error
	if v.authorities, err = authorityTable.all(t); err != nil {
		return nil, err
	}
	if v.foreign, err = foreignTable.all(t); err != nil {
		return nil, err
	}
	if v.migration, err = migrationTable.get(t, migrationKey); err != nil {
		return nil, err
	}
	v.build(td, level, t.counter(metaSequence))
	return v, nil
}

func (a *applier) trust() (*trust, error) { return loadTrust(a.state, a.td, a.level) }

// trustChanged must follow a change of authorities, foreign keys or the migration. It increments the bundle's sequence
// if and only if the published part changed. That part does not say whether a key still signs.
func (a *applier) trustChanged(before *trust) error {
	after, err := a.trust()
	if err == nil {
		err = a.keepPastRoots(before, after)
	}
	if err != nil {
		return err
	}
	if !same(published(before.bundle), published(after.bundle)) {
		after.setSequence(after.bundle.Sequence + 1)
		if err := a.setCounter(metaSequence, after.bundle.Sequence); err != nil {
			return err
		}
	}
	a.changed(change{trust: after})
	return nil
}

func published(b *identity.Bundle) *identity.Bundle {
	p := *b
	p.Ending = nil
	return &p
}

// makeBundle collects every trusted authority and the keys that other clusters of the trust domain publish. From level
// 2 on, an authority below an upstream contributes its root. It also contributes the other roots that the upstream had
// when it signed, unless the upstream has reported its current roots since: a withdrawn root must not stay. The roots
// are a sorted set; at level 1 they are in the order of the authorities.
func makeBundle(td spiffeid.TrustDomain, level uint32, authorities []*identity.Authority,
	foreign []*identity.Foreign) *identity.Bundle {
	b := &identity.Bundle{TrustDomain: td, RefreshHint: refreshHint, JWT: make(map[string][]byte)}
	reported := slices.ContainsFunc(foreign, func(f *identity.Foreign) bool {
		return f.Source == identity.SourceUpstream && len(f.X509) > 0
	})
	for _, r := range authorities {
		if !r.State.Vouched() {
			continue
		}
		if level >= level2 && (r.State == identity.AuthorityRetiring || r.State == identity.AuthorityTainted) {
			b.Ending = append(b.Ending, identity.Ending{
				ID: r.ID, Tainted: r.State == identity.AuthorityTainted, Spread: r.Spread,
			})
		}
		switch {
		case r.Kind == identity.AuthorityX509 && len(r.Roots) > 0 && reported:
			b.X509 = append(b.X509, r.Roots[0])
		case r.Kind == identity.AuthorityX509 && len(r.Roots) > 0:
			b.X509 = append(b.X509, r.Roots...)
		case r.Kind == identity.AuthorityX509:
			b.X509 = append(b.X509, r.Cert)
		case r.Kind == identity.AuthorityJWT:
			b.JWT[r.ID] = r.PublicKey
		}
	}
	for _, f := range foreign {
		b.X509 = append(b.X509, f.X509...)
		for _, k := range f.JWT {
			if _, taken := b.JWT[k.ID]; !taken { // a key of the same ID is the same key: see putForeign
				b.JWT[k.ID] = k.PublicKey
			}
		}
	}
	if level >= level2 {
		slices.SortFunc(b.X509, bytes.Compare)
		b.X509 = slices.CompactFunc(b.X509, bytes.Equal)
		slices.SortFunc(b.Ending, func(a, b identity.Ending) int { return cmp.Compare(a.ID, b.ID) })
	}
	return b
}

// Bundle returns the trust bundle. Its sequence is 0 until there is an authority.
func (s *Store) Bundle() *identity.Bundle {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.trusted().bundle
}

// RaiseSequence raises the bundle's sequence to the given value, if it is lower.
func (w *Writer) RaiseSequence(ctx context.Context, to uint64) error {
	return w.do(ctx, raiseSequence, time.Time{}, raiseSequenceData{to})
}

// raiseSequence raises the bundle's sequence after a recovery. The surviving member may have missed bundles that the
// cluster published.
func (a *applier) raiseSequence(d *raiseSequenceData) (any, error) {
	now, err := a.trust()
	if err != nil || d.To <= now.bundle.Sequence {
		return nil, err
	}
	if err := a.setCounter(metaSequence, d.To); err != nil {
		return nil, err
	}
	now.setSequence(d.To)
	a.changed(change{trust: now})
	return nil, nil
}
