package tpm

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/asn1"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

type testCA struct {
	cert *x509.Certificate
	key  ed25519.PrivateKey
}

func (by *testCA) sign(t *testing.T, c *x509.Certificate, public any) []byte {
	c.NotAfter = time.Now().Add(time.Hour)
	der, err := x509.CreateCertificate(rand.Reader, c, by.cert, public, by.key)
	if err != nil {
		t.Fatal(err)
	}
	return der
}

// newCA makes a root if by is nil.
func newCA(t *testing.T, by *testCA, usages ...asn1.ObjectIdentifier) *testCA {
	public, key, _ := ed25519.GenerateKey(nil)
	ca := &testCA{key: key, cert: &x509.Certificate{
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, UnknownExtKeyUsage: usages,
	}}
	ca.cert.Subject.CommonName = rand.Text()
	if by == nil {
		by = ca
	}
	ca.cert.Raw = by.sign(t, ca.cert, public)
	return ca
}

// The chains are those of Intel's firmware TPMs, as tpm2-software/tpm2-tss#2934 describes them.
func TestIntermediatesInTheChip(t *testing.T) {
	e, _ := sample(t)
	ek, hash, err := parseEK(e.EK)
	if err != nil {
		t.Fatal(err)
	}
	root, stranger := newCA(t, nil), newCA(t, nil, oidUsageEK)
	rom, forTPMs := newCA(t, root), newCA(t, root, oidUsageEK)
	firmware := newCA(t, rom)
	dir := t.TempDir()
	keys := writeFile(t, filepath.Join(dir, "keys"), hash)
	roots := writeFile(t, filepath.Join(dir, "ca.pem"),
		string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.cert.Raw})))
	const refused = "unknown authority"
	for name, c := range map[string]struct {
		keys   string
		issuer *testCA
		sent   [][]byte
		says   string
	}{
		"in any order":         {keys, firmware, [][]byte{rom.cert.Raw, {1}, firmware.cert.Raw}, reachedProof},
		"one is missing":       {keys, firmware, [][]byte{firmware.cert.Raw}, refused},
		"its own root":         {keys, stranger, [][]byte{stranger.cert.Raw}, refused},
		"too many":             {keys, rom, append(make([][]byte, maxIntermediates), rom.cert.Raw), refused},
		"no list, CA for TPMs": {"", forTPMs, [][]byte{forTPMs.cert.Raw}, reachedProof},
		"no list, any CA":      {"", rom, [][]byte{rom.cert.Raw}, refused},
	} {
		v, err := NewVerifier(c.keys, roots)
		if err != nil {
			t.Fatal(err)
		}
		e.Certificate = c.issuer.sign(t, &x509.Certificate{KeyUsage: x509.KeyUsageKeyEncipherment}, ek)
		e.Intermediates = c.sent
		data, _ := json.Marshal(e)
		if err := verify(v, data, time.Now()); !strings.Contains(fmt.Sprint(err), c.says) {
			t.Errorf("%s: got %v, want %q", name, err, c.says)
		}
	}
}

func TestSplitCertificates(t *testing.T) {
	a, b := newCA(t, nil).cert.Raw, newCA(t, nil).cert.Raw
	for name, c := range map[string]struct {
		data []byte
		want [][]byte
	}{
		"nothing":   {nil, nil},
		"padded":    {slices.Concat(a, []byte{0, 0}, b, []byte{0xff, 0xff}), [][]byte{a, b}},
		"cut short": {slices.Concat(a, b[:40]), [][]byte{a}},
		"too many":  {bytes.Repeat(a, maxIntermediates+1), slices.Repeat([][]byte{a}, maxIntermediates)},
		"too large": {slices.Concat(a, []byte{0x30, 0x82, 0x20, 0}, make([]byte, 0x2000)), [][]byte{a}},
	} {
		if got := splitCertificates(c.data); !slices.EqualFunc(got, c.want, bytes.Equal) {
			t.Errorf("%s: got %d certificates, want %d", name, len(got), len(c.want))
		}
	}
}

func FuzzSplitCertificates(f *testing.F) {
	e, _ := sample(f)
	f.Add(slices.Concat(e.Certificate, []byte{0}, e.Certificate))
	f.Fuzz(func(t *testing.T, data []byte) {
		got := splitCertificates(data)
		joined := bytes.Join(got, nil)
		if len(joined) > maxIntermediateBytes || !slices.EqualFunc(splitCertificates(joined), got, bytes.Equal) {
			t.Errorf("%d certificates with %d bytes do not split the same way again", len(got), len(joined))
		}
	})
}
