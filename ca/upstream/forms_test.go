package upstream

import (
	"bytes"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/parse/textfile/textfiletest"
	"countersign.io/countersign/internal/testing/roottest"
)

func TestDiskInEveryForm(t *testing.T) {
	root := newCA(t, "root", -1, nil)
	mid := newCA(t, "mid", 3, root)
	keys := textfiletest.Forms(string(mid.keyPEM(t)))
	for form, chain := range textfiletest.Forms(string(pemOf(mid, root))) {
		if _, err := newAuthority(disk(t, folder(t, chain, keys[form], nil))); err != nil {
			t.Errorf("%s: %v", form, err)
		}
	}
	old := newCA(t, "old", 3, root, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })
	locked := bytes.Replace(mid.keyPEM(t), []byte("\n"), []byte("\nProc-Type: 4,ENCRYPTED\n\n"), 1)
	for says, cfg := range map[string]DiskConfig{
		`"CN=old" expired at`: folder(t, pemOf(old, root), old.keyPEM(t), nil),
		"is encrypted":        folder(t, pemOf(mid, root), locked, nil),
	} {
		if _, err := newAuthority(disk(t, cfg)); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%v: want %s", err, says)
		}
	}
}

func TestDiskRefusesNamesThatAreNotText(t *testing.T) {
	subject := roottest.New(t).WithUniqueIdentifier(t).RawSubject
	rename := func(c *x509.Certificate) { c.RawSubject = subject }
	root, renamedRoot := newCA(t, "root", -1, nil), newCA(t, "root", -1, nil, rename)
	for name, chain := range map[string][]*signingCA{
		"the root":         {newCA(t, "mid", 3, renamedRoot), renamedRoot},
		"the intermediate": {newCA(t, "mid", 3, root, rename), root},
	} {
		const want = "2.5.4.45 of the certificate's subject or issuer is not text"
		_, err := newAuthority(disk(t, folder(t, pemOf(chain...), chain[0].keyPEM(t), nil)))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got the error %v, want one with %q", name, err, want)
		}
	}
}

func TestDiskRefusesRootsWithMLDSA(t *testing.T) {
	key, err := mldsa.GenerateKey(mldsa.MLDSA65())
	if err != nil {
		t.Fatal(err)
	}
	root, mid := newCA(t, "root", -1, nil), newCA(t, "mid", 3, nil)
	root.cert.PublicKey, mid.cert.AuthorityKeyId = key.Public(), root.cert.SubjectKeyId
	var chain []byte
	for _, c := range []*x509.Certificate{mid.cert, root.cert} {
		c.SignatureAlgorithm = x509.MLDSA65
		der, err := x509.CreateCertificate(rand.Reader, c, root.cert, c.PublicKey, key)
		if err != nil {
			t.Fatal(err)
		}
		chain = append(chain, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	const want = "the upstream CA uses ML-DSA"
	_, err = newAuthority(disk(t, folder(t, chain, mid.keyPEM(t), nil)))
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got the error %v, want one with %q", err, want)
	}
}

// Go verifies RSA-PSS only if the salt is as long as the hash, and OpenSSL may choose a longer one.
func TestDiskTakesRootsSignedByPSS(t *testing.T) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	root, mid := newCA(t, "root", -1, nil), newCA(t, "mid", 3, nil)
	root.cert.PublicKey, mid.cert.AuthorityKeyId = key.Public(), root.cert.SubjectKeyId
	sign := func(c *x509.Certificate, salt byte) []byte {
		c.SignatureAlgorithm = x509.SHA256WithRSAPSS
		der, err := x509.CreateCertificate(rand.Reader, c, root.cert, c.PublicKey, key)
		if err != nil {
			t.Fatal(err)
		}
		der = bytes.ReplaceAll(der, []byte{0xa2, 3, 2, 1, 32}, []byte{0xa2, 3, 2, 1, salt})
		return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	}
	for _, row := range []struct {
		root, mid byte   // lengths of the salts
		want      string // "": it signs
	}{{32, 32, ""}, {94, 32, ""}, {32, 94, "rsa_pss_saltlen"}} {
		chain := append(sign(mid.cert, row.mid), sign(root.cert, row.root)...)
		_, err := newAuthority(disk(t, folder(t, chain, mid.keyPEM(t), nil)))
		if (err == nil) != (row.want == "") || err != nil && !strings.Contains(err.Error(), row.want) {
			t.Errorf("%+v: %v", row, err)
		}
	}
}
