package store

import (
	"fmt"
	"math/big"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// This file generates the commands about what is trusted: authorities, the keys of other clusters, and revocations.

func (l *randomLog) kind() identity.AuthorityKind {
	return oneOf(l, identity.AuthorityX509, identity.AuthorityJWT)
}

func (l *randomLog) authority(state identity.AuthorityState) identity.Authority {
	a := authority(l.kind(), l.id("auth"))
	a.State, a.NotAfter = state, l.within(200*time.Hour)
	if l.oneIn(8) { // prepare_authority must refuse an active one
		a.State = identity.AuthorityActive
	}

	switch {
	case l.uses(level2):
		a.SealedKey, a.KeyURI = nil, "uri"
	case a.Kind == identity.AuthorityX509 && l.oneIn(8):
		a.Chain, a.Roots, a.Upstream = [][]byte{[]byte("chain")}, [][]byte{[]byte(l.id("root")), []byte("root")}, "disk"
	}
	return a
}

func (l *randomLog) authorityIn(states ...identity.AuthorityState) *identity.Authority {
	return storedWith(l, &authorityTable, func(a *identity.Authority) bool { return slices.Contains(states, a.State) })
}

func (l *randomLog) activateAuthority() any {
	if l.oneIn(4) {
		a := l.authorityIn(identity.AuthorityRetiring, identity.AuthorityTainted)
		return activateData{a.Kind, a.ID, true}
	}
	a := l.authorityIn(identity.AuthorityPrepared)
	return activateData{a.Kind, a.ID, false}
}

func (l *randomLog) inactiveAuthority() any {
	a := l.authorityIn(identity.AuthorityPrepared, identity.AuthorityRetiring, identity.AuthorityTainted)
	return authorityData{a.Kind, a.ID}
}

func (l *randomLog) taintAuthority() any {
	a := l.authorityIn(identity.AuthorityRetiring, identity.AuthorityTainted, identity.AuthorityRevoked)
	return taintData{a.Kind, a.ID, time.Duration(l.rnd.IntN(4000)) * time.Second, l.oneIn(3)}
}

func (l *randomLog) resealAuthority() any {
	a := stored(l, &authorityTable)
	return resealData{Kind: a.Kind, ID: a.ID, SealedKey: l.sealed(), IfRevision: l.ifRevision(a.Revision)}
}

func (l *randomLog) moveAuthorityKey() any {
	a := storedWith(l, &authorityTable, func(a *identity.Authority) bool { return a.KeyURI != "" })
	return moveAuthorityKeyData{a.Kind, a.ID, l.id("uri"), l.ifRevision(a.Revision)}
}

func (l *randomLog) putRotation() any {
	phase := oneOf(l, identity.RotationPrepare, identity.RotationActivate, identity.RotationDone)
	r := identity.Rotation{Kind: l.kind(), New: l.id("auth"), Phase: phase}
	return putRotationData{r, l.ifRevision(stored(l, &rotationTable).Revision)}
}

func (l *randomLog) raiseSequence() any {
	return raiseSequenceData{l.model.counter(metaSequence)/2*oneOf[uint64](l, 1, 2) + l.rnd.Uint64N(10)}
}

func (l *randomLog) leftRoot() identity.LeftRoot {
	return identity.LeftRoot{Pin: l.few("sha256:root"), Allowed: l.yes()}
}

func (l *randomLog) putForeign() any {
	f := identity.Foreign{Source: oneOf(l, identity.SourceUpstream, home+"ca/1", home+"ca/2")}
	for range l.rnd.IntN(3) {
		id := l.id("auth")
		key := "public " + id
		if l.oneIn(8) { // another key under the ID of an authority
			key = f.Source
		}
		f.JWT = append(f.JWT, identity.JWTKey{ID: id, PublicKey: []byte(key), NotAfter: l.within(100 * time.Hour)})
	}
	if f.Source != identity.SourceUpstream {
		return f
	}

	f.X509 = slices.Repeat([][]byte{[]byte(l.id("root"))}, min(1, len(f.JWT)))
	if l.uses(level7) {
		f.CrossChains, f.RevokedKeys = [][]byte{[]byte(l.id("chain"))}, [][]byte{hashOf(l.id("stolen"))}
	}
	if l.uses(level9) {
		f.RoutineKeys = [][]byte{hashOf(l.id("hurried"))}
	}
	return f
}

func (l *randomLog) federatedBundle() identity.FederatedBundle {
	return identity.FederatedBundle{
		Sequence: l.rnd.Uint64N(l.index + 1), X509: [][]byte{[]byte(l.id("root"))},
		JWT: map[string][]byte{l.few("k"): []byte("key"), l.few("k"): []byte("key")},
	}
}

func (l *randomLog) putFederation() any {
	f := partnerFederation(oneOf(l, l.few("partner")+".org", l.few("partner")+".org", "a.org", "example.org"))
	if l.yes() {
		f.Bundle = new(l.federatedBundle())
	}
	d := putFederationData{Federation: f, Replace: l.yes()}
	if l.oneIn(4) {
		d.IfRevision = stored(l, &federationTable).Revision
	}
	return d
}

func (l *randomLog) putFederatedBundle() any {
	f := stored(l, &federationTable)
	return putFederatedBundleData{TrustDomain: f.TrustDomain, Of: f.Revision, Bundle: l.federatedBundle()}
}

func (l *randomLog) putMigration() any {
	m := identity.Migration{
		Phase:   oneOf(l, identity.MigrationActive, identity.MigrationFinished, identity.MigrationAborted),
		Address: "spire:8081", StartedAt: l.clock, Revision: stored(l, &migrationTable).Revision,
	}
	if m.Active() {
		m.Roots = []identity.SPIRERoot{{Cert: []byte(l.id("root"))}}
		m.JWT = []identity.JWTKey{{ID: l.id("auth"), PublicKey: []byte("spire"), NotAfter: l.within(time.Hour)}}
	}
	return m
}

func (l *randomLog) revocationOf(id string) revocation.Record {
	return revocation.Record{
		ID: id, Before: l.within(time.Hour), ExpiresAt: l.within(100 * time.Hour), Reason: l.few("reason"),
		By: "local", CreatedAt: l.clock,
	}
}

func (l *randomLog) revocation() revocation.Record {
	r := l.revocationOf(home + l.few("w"))
	switch l.rnd.IntN(6) {
	case 0:
		r.Serial, r.Before = revocation.SerialOf(big.NewInt(1+l.rnd.Int64N(5))), time.Time{}
		r.Account = oneOf(l, "", l.few("acme"))
	case 1:
		r.BlockUntil = r.Before
	case 2:
		r.Holders = []uint32{l.rnd.Uint32N(9)}
	case 3:
		r.ID, r.Revision = revocation.FloorID, revocation.Mark(l.rnd.Uint64N(2*l.index+1))
	}
	if l.uses(level6) {
		r.People = []string{fmt.Sprint("idp/", l.few("subject"))}
	}
	return r
}

func (l *randomLog) putRevocation() any { return putData[revocation.Record]{Record: l.revocation()} }

func (l *randomLog) restoreRevocation() any {
	r := l.revocation()
	r.Revision = revocation.Mark(l.rnd.Uint64N(2*l.index + 1))
	return putData[revocation.Record]{Record: r}
}

func (l *randomLog) adoptRevocations() any {
	var d adoptRevocationsData
	for range 1 + l.rnd.IntN(2) {
		r := l.revocationOf(revocation.AdoptedKey(td, home+l.few("w")))
		r.Cluster, r.Deleted = 7, l.oneIn(4)
		if !l.oneIn(8) {
			r.Upstream = &revocation.Upstream{
				Revision: revocation.Mark(l.rnd.Uint64N(l.index + 1)), Spares: oneOf[revocation.Cluster](l, 0, 8),
			}
		}
		d.Records = append(d.Records, r)
	}
	return d
}

func (l *randomLog) banAndRevoke() any {
	return putData[revocation.Record]{Record: l.revocationOf(l.agentID())}
}

func (l *randomLog) deleteKubeClusterAndRevoke() any {
	id := must[spiffeid.ID](l.t)(revocation.KubeClusterID(td, stored(l, &kubeTable).Name))
	return putData[revocation.Record]{Record: l.revocationOf(id.String())}
}
