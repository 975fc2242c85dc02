package ca

import (
	"bytes"
	"crypto/x509"
	"math/big"
	"net/netip"
	"slices"
	"testing"
	"time"

	"go.step.sm/crypto/x509util"

	"countersign.io/countersign/identity"
)

// plainRig returns a CA whose issuer has its model, and an encoder of plain leaves that an edit may spoil.
func plainRig(t testing.TB) (*rig, *issuer, func(edit func(*leaf)) []byte) {
	r := newRig(t)
	is, key := r.state.Load().issuer, der(t, newP256(t).Public())
	r.mustIssue(t, r.request(t))
	return r, is, func(edit func(*leaf)) []byte {
		l := someLeaf()
		l.publicKey, l.keyID, l.dnsNames = bytes.Clone(key), bytes.Repeat([]byte{7}, 20), []string{"web.example.org"}
		edit(l)
		tbs, err := is.encoder.encode(l)
		if err != nil {
			t.Fatal(err)
		}
		return tbs
	}
}

func TestPlainLintPassesOnlyWhatLintAccepts(t *testing.T) {
	r, is, encode := plainRig(t)
	good := encode(func(*leaf) {})
	if !is.passesAsPlain(testTD(), good) {
		t.Fatal("a plain leaf does not pass")
	}
	for name, edit := range map[string]func(*leaf){
		"short serial":     func(l *leaf) { l.serial = big.NewInt(1<<63 - 1) },
		"long serial":      func(l *leaf) { l.serial.SetBit(l.serial, maxSerialBits, 1) },
		"negative serial":  func(l *leaf) { l.serial.Neg(l.serial) },
		"no time":          func(l *leaf) { l.notAfter = l.notBefore },
		"early":            func(l *leaf) { l.notBefore = is.cert.NotBefore.Add(-time.Second) },
		"late":             func(l *leaf) { l.notAfter = is.cert.NotAfter.Add(time.Second) },
		"off the curve":    func(l *leaf) { l.publicKey[len(l.publicKey)-1] ^= 1 },
		"no key ID":        func(l *leaf) { l.keyID = nil },
		"issuer's key":     func(l *leaf) { l.keyID = is.cert.SubjectKeyId },
		"authority's key":  func(l *leaf) { l.keyID = is.authority.cert.SubjectKeyId },
		"bad DNS name":     func(l *leaf) { l.dnsNames = []string{"a b"} },
		"other domain":     func(l *leaf) { l.id = "spiffe://other.org/web" },
		"no path":          func(l *leaf) { l.id = "spiffe://example.org" },
		"long ID":          func(l *leaf) { l.id += string(bytes.Repeat([]byte{'a'}, 2048)) },
		"bad common name":  func(l *leaf) { l.commonName = "a,O=b" },
		"too many names":   func(l *leaf) { l.dnsNames = slices.Repeat(l.dnsNames, identity.MaxDNSNames+1) },
		"too many numbers": func(l *leaf) { l.addresses = slices.Repeat([]netip.Addr{netip.IPv6Loopback()}, 99) },
	} {
		if r.lintLeaf(is, encode(edit)) == nil {
			t.Errorf("%s: it passes", name)
		}
	}
	for bit := range 8 * len(good) {
		tbs := bytes.Clone(good)
		tbs[bit/8] ^= 1 << (bit % 8)
		if is.passesAsPlain(testTD(), tbs) {
			if err := r.lintParsed(is, tbs); err != nil {
				t.Errorf("bit %d: %v", bit, err)
			}
		}
	}

	// A leaf that Lint refuses does not become the model.
	is.model.Store(nil)
	signsCertificates := bytes.Replace(good, []byte("\x03\x02\x07\x80"), []byte("\x03\x02\x02\x84"), 1)
	for range 2 {
		if r.lintLeaf(is, signsCertificates) == nil || is.passesAsPlain(testTD(), good) {
			t.Error("a leaf passes without a model")
		}
	}
}

// FuzzPlainLint puts bytes in the place of a part of a plain leaf.
func FuzzPlainLint(f *testing.F) {
	r, is, encode := plainRig(f)
	good := encode(func(*leaf) {})
	f.Add(uint16(0), []byte{}, workload().String(), "web")
	f.Add(uint16(11), []byte{0, 0}, "spiffe://example.org/a/../b", "*.example.org")
	f.Add(uint16(bytes.Index(good, []byte("260701"))), []byte("991231"), "spiffe://example.org/%41", "a.")
	f.Fuzz(func(t *testing.T, at uint16, other []byte, id, name string) {
		tbs := encode(func(l *leaf) { l.id, l.dnsNames = id, []string{name} })
		copy(tbs[int(at)%len(tbs):], other)
		if is.passesAsPlain(testTD(), tbs) {
			if err := r.lintParsed(is, tbs); err != nil {
				t.Fatalf("%x: %v", tbs, err)
			}
		}
	})
}

func TestPublicKeysAreEncodedAsTheLibrariesDo(t *testing.T) {
	for name, pub := range publicKeys(t) {
		want, _ := x509.MarshalPKIXPublicKey(pub)
		wantID, _ := x509util.GenerateSubjectKeyID(pub)
		if got, id, err := encodePublicKey(pub); err != nil || !bytes.Equal(got, want) || !bytes.Equal(id, wantID) {
			t.Errorf("%s: %x, %x, %v", name, got, id, err)
		}
	}
}
