package store

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/secretdb"
)

// This file generates the commands about data keys, secrets, database leases and the tokens of the Vault API.

// sealed returns a ciphertext, mostly under the active data key.
func (l *randomLog) sealed() []byte {
	active := storedWith(l, &sealTermTable, func(t *identity.SealTerm) bool { return t.State == identity.SealActive })
	return append(sealedUnder(byte(active.Number)), l.id("value")...)
}

func (l *randomLog) backupKey() identity.BackupKey {
	return identity.BackupKey{Fingerprint: l.id("fingerprint"), SealedKey: l.sealed()}
}

func (l *randomLog) pendingTerm() *identity.SealTerm {
	return storedWith(l, &sealTermTable, func(t *identity.SealTerm) bool { return t.State == identity.SealPending })
}

func (l *randomLog) putSealTerm() any {
	number := uint32(1)
	if terms := must[[]*identity.SealTerm](l.t)(l.model.sealTerms()); len(terms) > 0 {
		number = terms[len(terms)-1].Number + oneOf[uint32](l, 0, 1, 1, 1)
	}
	return putSealTermData{Number: number, KeyID: hashOf(fmt.Sprint(number))[:sealKeyIDBytes]}
}

func (l *randomLog) ackSealTerm() any {
	term := l.pendingTerm()
	member := storedWith(l, &memberTable, func(m *identity.Member) bool { return !slices.Contains(term.Holders, m.ID) })
	return ackSealTermData{Number: term.Number, KeyID: term.KeyID, Member: member.ID}
}

func (l *randomLog) dropSealTerms() any {
	inactive := storedWith(l, &sealTermTable, func(t *identity.SealTerm) bool { return t.State != identity.SealActive })
	return sealTermsData{[]uint32{inactive.Number, l.rnd.Uint32N(20)}}
}

func (l *randomLog) secretName() string { return oneOf(l, "a", "a/b", "c", "transit/k") }

func (l *randomLog) putSecret() any {
	p := secret.Put{Sealed: secret.Sealed{
		Name: l.secretName(), WrappedKey: l.sealed(),
		Ciphertext: bytes.Repeat([]byte{byte(l.index)}, 1+secret.Overhead),
		Version: secret.Version{
			Number: 1, ID: fmt.Sprint(l.index), CreatedAt: l.clock, ExpiresAt: l.clock.Add(time.Hour), By: "b", Size: 1,
		},
	}}
	if old, err := l.model.secrets().Get(p.Name); err == nil && !l.oneIn(6) {
		p.Number, p.After, p.WrappedKey = old.Newest().Number+1, old.Newest().ID, nil
	}
	return p
}

func (l *randomLog) destroySecret() any {
	return secretdb.Destroy{Name: l.secretName(), Version: l.rnd.Uint64N(3)}
}

func (l *randomLog) rewrapSecrets() any {
	r := secret.Rewrap{Name: l.secretName(), Old: hashOf("another key"), New: l.sealed()}
	if old, err := l.model.secrets().Get(r.Name); err == nil && !l.oneIn(6) {
		r.Old = hashOf(string(old.WrappedKey))
	}
	return rewrapSecretsData{[]secret.Rewrap{r}}
}

func (l *randomLog) setSecretPolicy() any {
	p := secret.Policy{Prefix: l.secretName(), ID: home + "*", Can: []secret.Capability{secret.Read}, Guarded: l.yes()}
	if l.uses(level4) {
		p.ManagedBy = "git"
	}
	return policyData{p, l.yes()}
}

func (l *randomLog) database() secret.Database {
	return secret.Database{Name: l.few("db"), Deleting: l.oneIn(4)}
}

func (l *randomLog) lease() secret.Lease {
	r := secret.Lease{
		ID: strings.Repeat(oneOf(l, "a", "b"), 26), Database: l.few("db"), Identity: home + l.few("w"),
		CreatedAt: l.clock, ExpiresAt: l.within(time.Hour), Made: l.yes(),
	}
	if l.uses(level5) {
		r.Mark = l.index
	}
	if l.uses(level6) {
		r.ExtendedAt = l.clock
	}
	if l.uses(level10) {
		r.RenewOnly = true
	}
	return r
}

// vaultToken sometimes has a hash of the wrong size.
func (l *randomLog) vaultToken() secret.Token {
	hash := hashOf(l.few("token"))[:oneOf(l, 31, 32, 32, 32)]
	return secret.Token{Hash: hash, Login: l.clock.Unix(), Until: l.within(100 * time.Hour).Unix()}
}

func (l *randomLog) revokeToken() any {
	return revokeTokenData{ID: home + l.few("w"), Token: l.vaultToken()}
}

func (l *randomLog) renewToken() any {
	token := l.vaultToken()
	return renewedToken{ID: home + l.few("w"), Hash: token.Hash, Until: token.Until}
}
