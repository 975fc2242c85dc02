// Package fixedkey verifies a burst of ECDSA signatures by one P-256 key in half the time.
//
// Most of a verification multiplies the public key by a number. With a table of the key's multiples that is 32
// additions. The curve arithmetic is package nistec, the standard library's own. Everything here is public, so nothing
// needs to take constant time.
package fixedkey

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/fips140"
	"crypto/sha256"
	"math/big"
	"sync"
	"sync/atomic"
	"time"

	"filippo.io/nistec"
)

const (
	// A table is made after burst valid signatures within a second. Making it costs what about as many save.
	burst = 128
	// keepFor is how long a table's 0.8 MiB stay.
	keepFor = 30 * time.Second
)

// Verifier has a table for at most one key, and only during a burst. Its zero value is ready, and it is safe for
// concurrent use.
type Verifier struct {
	table atomic.Pointer[table]

	mu    sync.Mutex
	valid int       // signatures without a table
	since time.Time // the first of them
	busy  bool      // a table is being made, or is there
}

// Verify gives the same answer as ecdsa.Verify. The key must not be changed later.
func (v *Verifier) Verify(key *ecdsa.PublicKey, digest [sha256.Size]byte, r, s *big.Int) bool {
	if t := v.table.Load(); t != nil && (t.key == key || t.key.Equal(key)) {
		return t.verify(digest, r, s)
	}
	if !ecdsa.Verify(key, digest[:], r, s) {
		return false
	}
	if key.Curve == elliptic.P256() && !fips140.Enabled() && v.count() {
		v.table.Store(newTable(key))
		time.AfterFunc(keepFor, v.drop)
	}
	return true
}

// count notes a valid signature, and reports whether the caller is to make a table.
func (v *Verifier) count() bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	if time.Since(v.since) > time.Second {
		v.valid, v.since = 0, time.Now()
	}
	if v.valid++; v.busy || v.valid < burst {
		return false
	}
	v.busy = true
	return true
}

func (v *Verifier) drop() {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.table.Store(nil)
	v.busy = false
}

// table holds d * 256^i * key at [i][d-1]. It is immutable.
type table struct {
	key       *ecdsa.PublicKey
	multiples [32][255]nistec.P256Point
}

// newTable returns nil unless the key is a point of P-256.
func newTable(key *ecdsa.PublicKey) *table {
	point, err := key.Bytes()
	if err != nil {
		return nil
	}
	unit, err := nistec.NewP256Point().SetBytes(point)
	if err != nil {
		return nil
	}
	t := &table{key: key}
	for i := range t.multiples {
		row := &t.multiples[i]
		row[0].Set(unit)
		for d := 1; d < len(row); d++ {
			row[d].Add(&row[d-1], unit)
		}
		unit.Add(&row[len(row)-1], unit)
	}
	return t
}

// verify follows FIPS 186-5 section 6.4.2. The additions of nistec are complete: they cover equal points and infinity.
func (t *table) verify(digest [sha256.Size]byte, r, s *big.Int) bool {
	n := elliptic.P256().Params().N
	if r.Sign() <= 0 || s.Sign() <= 0 || r.Cmp(n) >= 0 || s.Cmp(n) >= 0 {
		return false
	}
	inverse := new(big.Int).ModInverse(s, n) // n is prime, so there is one
	overS := func(x *big.Int) []byte {
		product := new(big.Int).Mul(x, inverse)
		return product.Mod(product, n).FillBytes(make([]byte, 32))
	}
	sum, err := nistec.NewP256Point().ScalarBaseMult(overS(new(big.Int).SetBytes(digest[:])))
	if err != nil {
		return false
	}
	for i, d := range overS(r) { // the highest byte comes first
		if d != 0 {
			sum.Add(sum, &t.multiples[31-i][d-1])
		}
	}
	raw, err := sum.BytesX() // fails for the point at infinity
	if err != nil {
		return false
	}
	x := new(big.Int).SetBytes(raw)
	return x.Mod(x, n).Cmp(r) == 0
}
