package fixedkey

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"math/big"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/nistec"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func order() *big.Int         { return elliptic.P256().Params().N }
func mod(x *big.Int) *big.Int { return x.Mod(x, order()) }
func raw(x *big.Int) []byte   { return x.FillBytes(make([]byte, 32)) }

func over(a, b *big.Int) *big.Int {
	return mod(new(big.Int).Mul(a, new(big.Int).ModInverse(b, order())))
}

func timesBase(k *big.Int) *nistec.P256Point {
	return must(nistec.NewP256Point().ScalarBaseMult(raw(k)))
}

func publicKey(p *nistec.P256Point) *ecdsa.PublicKey {
	return must(ecdsa.ParseUncompressedPublicKey(elliptic.P256(), p.Bytes()))
}

type signature struct {
	digest [32]byte
	r, s   *big.Int
}

func sign(key *ecdsa.PrivateKey, text string) signature {
	digest := sha256.Sum256([]byte(text))
	r, s, err := ecdsa.Sign(rand.Reader, key, digest[:])
	return must(signature{digest, r, s}, err)
}

// withScalars returns the signature whose verification computes u1*G + u2*(d*G). It is valid unless that is infinity.
func withScalars(d, u1, u2 *big.Int) signature {
	r := big.NewInt(1)
	if x, err := timesBase(mod(new(big.Int).Add(u1, new(big.Int).Mul(u2, d)))).BytesX(); err == nil {
		r = mod(r.SetBytes(x))
	}
	s := over(r, u2)
	return signature{[32]byte(raw(mod(new(big.Int).Mul(u1, s)))), r, s}
}

// check requires the answer both of the table and of the standard library.
func check(t *testing.T, name string, tb *table, sig signature, want bool) {
	t.Helper()
	got, std := tb.verify(sig.digest, sig.r, sig.s), ecdsa.Verify(tb.key, sig.digest[:], sig.r, sig.s)
	if got != want || std != want {
		t.Errorf("%s: the table says %v and the standard library %v, want %v", name, got, std, want)
	}
}

func TestEveryMultipleIsRight(t *testing.T) {
	d := big.NewInt(0x5eed)
	tb := newTable(publicKey(timesBase(d)))
	for i := range tb.multiples {
		for j := range tb.multiples[i] {
			k := new(big.Int).Lsh(big.NewInt(int64(j+1)), uint(8*i))
			if tb.multiples[i][j].Equal(timesBase(mod(k.Mul(k, d)))) != 1 {
				t.Fatalf("multiple %d of row %d is wrong", j+1, i)
			}
		}
	}
}

func TestSignatures(t *testing.T) {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	other := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	tb, n := newTable(&key.PublicKey), order()
	for i := range 64 {
		sig := sign(key, fmt.Sprint(i))
		check(t, "valid", tb, sig, true)
		check(t, "n-s", tb, signature{sig.digest, sig.r, new(big.Int).Sub(n, sig.s)}, true)
		check(t, "another key", tb, sign(other, fmt.Sprint(i)), false)
		check(t, "another text", tb, signature{sha256.Sum256(nil), sig.r, sig.s}, false)
		for name, change := range map[string]func(*big.Int) *big.Int{
			"zero":     func(*big.Int) *big.Int { return new(big.Int) },
			"n":        func(*big.Int) *big.Int { return n },
			"plus n":   func(x *big.Int) *big.Int { return new(big.Int).Add(x, n) },
			"minus n":  func(x *big.Int) *big.Int { return new(big.Int).Sub(x, n) },
			"negative": func(x *big.Int) *big.Int { return new(big.Int).Neg(x) },
			"a bit":    func(x *big.Int) *big.Int { return new(big.Int).SetBit(x, 4*i, 1-x.Bit(4*i)) },
		} {
			check(t, "r "+name, tb, signature{sig.digest, change(sig.r), sig.s}, false)
			check(t, "s "+name, tb, signature{sig.digest, sig.r, change(sig.s)}, false)
		}
	}
	check(t, "both zero", tb, signature{r: new(big.Int), s: new(big.Int)}, false)
	digest := [32]byte(raw(new(big.Int).Add(n, big.NewInt(7))))
	r, s, err := ecdsa.Sign(rand.Reader, key, digest[:])
	check(t, "a digest above n", tb, must(signature{digest, r, s}, err), true)
}

// These are the cases in which an addition meets equal points, opposite points or infinity.
func TestSpecialSums(t *testing.T) {
	d := big.NewInt(11)
	tb := newTable(publicKey(timesBase(d)))
	for name, c := range map[string]struct {
		u1, u2 int64
		valid  bool
	}{
		"a digest of zero":       {0, 0x0102, true},
		"a doubling first":       {11 * 0x0100, 0x0102, true},
		"a doubling last":        {11 * (0x02 - 0x0100), 0x0102, true},
		"infinity in between":    {-11 * 0x0100, 0x0102, true},
		"infinity as the result": {-11 * 0x0102, 0x0102, false},
		"the largest scalars":    {-1, -1, true},
	} {
		check(t, name, tb, withScalars(d, mod(big.NewInt(c.u1)), mod(big.NewInt(c.u2))), c.valid)
	}
}

// A point's x may lie between n and p. r is then x-n, and x itself is refused.
func TestXAboveTheOrder(t *testing.T) {
	var point *nistec.P256Point
	x := new(big.Int).Set(order())
	for point == nil {
		point, _ = nistec.NewP256Point().SetBytes(append([]byte{2}, raw(x.Add(x, big.NewInt(1)))...))
	}
	r := new(big.Int).Sub(x, order())
	tb := newTable(publicKey(point)) // with a digest of zero and s = r, the sum is the key itself
	check(t, "x-n", tb, signature{r: r, s: r}, true)
	check(t, "x", tb, signature{r: x, s: r}, false)
}

func TestATableOnlyDuringABurst(t *testing.T) {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	other := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	good, foreign := sign(key, "a"), sign(other, "a")
	synctest.Test(t, func(t *testing.T) {
		var v Verifier
		verify := func(times int, key *ecdsa.PrivateKey, sig signature, valid, table bool) {
			t.Helper()
			for range times {
				if v.Verify(&key.PublicKey, sig.digest, sig.r, sig.s) != valid {
					t.Fatalf("the answer is not %v", valid)
				}
			}
			if has := v.table.Load() != nil; has != table {
				t.Fatalf("there is a table: %v, want %v", has, table)
			}
		}
		verify(2*burst, key, foreign, false, false)
		verify(burst-1, key, good, true, false)
		time.Sleep(2 * time.Second)
		verify(burst-1, key, good, true, false)
		verify(2, key, good, true, true)
		verify(1, key, foreign, false, true)
		verify(1, other, good, false, true) // the table is not that key's
		verify(2*burst, other, foreign, true, true)
		if v.table.Load().key != &key.PublicKey {
			t.Error("another key has replaced the table")
		}
		time.Sleep(keepFor + time.Second)
		verify(1, key, good, true, false)
		verify(burst, other, foreign, true, true)
	})
}

func TestOtherCurvesGetNoTable(t *testing.T) {
	key := must(ecdsa.GenerateKey(elliptic.P224(), rand.Reader))
	sig := sign(key, "a")
	synctest.Test(t, func(t *testing.T) {
		var v Verifier
		for range burst + 1 {
			if !v.Verify(&key.PublicKey, sig.digest, sig.r, sig.s) || v.table.Load() != nil {
				t.Fatal("the signature was refused, or there is a table")
			}
		}
	})
}

// FuzzVerify compares the table with the standard library: on the numbers as they are, and on a signature that is made
// to have them as its scalars.
func FuzzVerify(f *testing.F) {
	d := big.NewInt(11)
	tb := newTable(publicKey(timesBase(d)))
	f.Add([]byte{}, []byte{1}, []byte{1})
	f.Add([]byte{11, 0}, []byte{1, 2}, raw(order()))
	f.Add(raw(mod(big.NewInt(-11))), []byte{1}, []byte{})
	f.Fuzz(func(t *testing.T, a, b, c []byte) {
		x, y, z := new(big.Int).SetBytes(a), new(big.Int).SetBytes(b), new(big.Int).SetBytes(c)
		sigs := []signature{{sha256.Sum256(a), new(big.Int).Set(y), z}}
		if mod(y).Sign() != 0 {
			sigs = append(sigs, withScalars(d, mod(x), y))
		}
		for _, sig := range sigs {
			check(t, "", tb, sig, ecdsa.Verify(tb.key, sig.digest[:], sig.r, sig.s))
		}
	})
}

func BenchmarkVerify(b *testing.B) {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	sig, tb := sign(key, "a"), newTable(&key.PublicKey)
	for name, run := range map[string]func(){
		"standard":  func() { ecdsa.Verify(tb.key, sig.digest[:], sig.r, sig.s) },
		"table":     func() { tb.verify(sig.digest, sig.r, sig.s) },
		"new-table": func() { newTable(tb.key) },
	} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				run()
			}
		})
	}
}
