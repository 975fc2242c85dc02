package livesvids

import (
	"crypto/sha256"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// Holder is one use of ACME certificates: a client of an account, and a set of DNS names. A later certificate of the
// same holder is a renewal.
type Holder struct {
	Account, Client string
	Names           [16]byte // a hash
}

// HolderOf takes sorted names.
func HolderOf(account, client string, names []string) Holder {
	sum := sha256.Sum256([]byte(strings.Join(names, " ")))
	return Holder{account, client, [16]byte(sum[:])}
}

// Holding describes the certificates that one member has signed for a holder under one authority.
type Holding struct {
	Holder
	FirstName, Authority string
	IssuedAt             time.Time // of the latest
	NotAfter             time.Time // the latest expiry
	// Fetched is the IssuedAt of the latest certificate that the client has downloaded; zero: none. Until then, a
	// certificate replaces nothing.
	Fetched      time.Time
	FetchedUntil time.Time // when that certificate expires
}

type holdingKey struct {
	Holder
	authority string
}

const (
	// KeepHolding is how long a holding is kept after its expiry, so that a missed renewal can be reported.
	KeepHolding = identity.MaxX509TTL
	// Beyond these limits a certificate counts like a minted one: a rotation waits until it expires.
	MaxHoldings        = 50_000
	maxAccountHoldings = 10_000
	// heldPrefix marks the keys of Ledger.until whose certificates are all among Ledger.holdings.
	heldPrefix = "held "
)

// forgetHoldings makes the certificates whose holders only an earlier process knew count like minted ones.
func forgetHoldings(until map[string]time.Time) {
	for key, t := range maps.Clone(until) {
		if authority, held := strings.CutPrefix(key, heldPrefix); held {
			if delete(until, key); t.After(until[authority]) {
				until[authority] = t
			}
		}
	}
}

// RecordHeld is RecordIssued for a certificate whose renewal this member or another will see. A rotation then waits for
// its holder, instead of for its expiry. Only the expiry goes to disk.
func (l *Ledger) RecordHeld(h Holding) error {
	key := h.Authority
	if l.hold(h) {
		key = heldPrefix + key
	}
	return l.RecordIssued(key, h.NotAfter, h.IssuedAt)
}

// hold reports whether there was room.
func (l *Ledger) hold(h Holding) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.holdings == nil {
		l.holdings, l.heldBy = map[holdingKey]Holding{}, map[string]int{}
	}
	if h.IssuedAt.Sub(l.swept).Abs() > time.Minute {
		l.swept = h.IssuedAt
		for key, old := range l.holdings {
			if h.IssuedAt.Sub(old.NotAfter) > KeepHolding {
				delete(l.holdings, key)
				if l.heldBy[key.Account]--; l.heldBy[key.Account] == 0 {
					delete(l.heldBy, key.Account)
				}
			}
		}
	}
	key := holdingKey{h.Holder, h.Authority}
	old, known := l.holdings[key]
	if !known && !l.makeRoom(h.Account) {
		return false
	}
	if h.Fetched, h.FetchedUntil = old.Fetched, old.FetchedUntil; old.NotAfter.After(h.NotAfter) {
		h.NotAfter = old.NotAfter
	}
	l.holdings[key] = h
	return true
}

// RecordFetched notes that the client has downloaded the certificate of an earlier RecordHeld.
func (l *Ledger) RecordFetched(h Holding) {
	l.mu.Lock()
	defer l.mu.Unlock()
	key := holdingKey{h.Holder, h.Authority}
	if known, ok := l.holdings[key]; ok && h.IssuedAt.After(known.Fetched) {
		known.Fetched, known.FetchedUntil = h.IssuedAt, h.NotAfter
		l.holdings[key] = known
	}
}

// RestoreHoldings takes the holdings that an earlier process has saved, the oldest first. Call it before RecordHeld.
// Some may be missing, so rotations still wait as forgetHoldings says.
func (l *Ledger) RestoreHoldings(saved []Holding) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.holdings, l.heldBy = map[holdingKey]Holding{}, map[string]int{}
	for _, h := range slices.Backward(saved) {
		key := holdingKey{h.Holder, h.Authority}
		other, known := l.holdings[key]
		if !known {
			if !l.makeRoom(h.Account) {
				continue
			}
		} else if other.Fetched.After(h.Fetched) {
			h, other = other, h
		}
		h.NotAfter = times.Later(h.NotAfter, other.NotAfter)
		l.holdings[key] = h
	}
}

// makeRoom counts one more holding of an account, unless that exceeds a limit. The caller holds mu.
func (l *Ledger) makeRoom(account string) bool {
	if len(l.holdings) >= MaxHoldings || l.heldBy[account] >= maxAccountHoldings {
		return false
	}
	l.heldBy[account]++
	return true
}

// Holdings returns this member's holdings of an account, or of all for the empty name.
func (l *Ledger) Holdings(account string) (out []Holding) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, h := range l.holdings {
		if account == "" || h.Account == account {
			out = append(out, h)
		}
	}
	return out
}

// Unreplaced returns those of all members' holdings whose holder has fetched no later certificate.
func Unreplaced(all []Holding) (out []Holding) {
	fetched := map[Holder]time.Time{}
	for _, h := range all {
		if h.Fetched.After(fetched[h.Holder]) {
			fetched[h.Holder] = h.Fetched
		}
	}
	for _, h := range all {
		if last := fetched[h.Holder]; !last.After(h.IssuedAt) {
			if last.After(h.Fetched) { // only its certificate that was never fetched counts
				h.Fetched = time.Time{}
			}
			out = append(out, h)
		}
	}
	return out
}

// AccountUse is what the clients of an ACME account still hold under an authority.
type AccountUse struct {
	Account      string
	Certificates int       // those for which they have downloaded no successor
	Until        time.Time // when the last expires, with or without a successor
}
