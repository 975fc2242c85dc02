package certfile

import (
	"bytes"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/base64"
	"encoding/pem"
	"math/big"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/parse/textfile/textfiletest"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func block(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

func derOf(text string) []byte {
	b, _ := pem.Decode([]byte(text))
	return b.Bytes
}

func wantSays(t *testing.T, name string, err error, says string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), says) {
		t.Errorf("%s: %v: want %q", name, err, says)
	}
}

// cat joins files that were saved in different ways, and no certificate may get lost by it.
func TestCertificatesInEveryPairOfForms(t *testing.T) {
	c := certificates(t, 2)
	for first, a := range textfiletest.Forms(c[0]) {
		for second, b := range textfiletest.Forms(c[1]) {
			raw := slices.Concat(a, b)
			if got, err := Clean(raw); err != nil || string(got) != c[0]+c[1] {
				t.Errorf("%s, then %s: %d certificates, %v", first, second, bytes.Count(got, []byte("BEGIN")), err)
			}
			portable, err := Portable(raw)
			_, rest := pem.Decode(portable)
			if last, _ := pem.Decode(rest); err != nil || last == nil {
				t.Errorf("%s, then %s: encoding/pem misses one: %v", first, second, err)
			}
		}
	}
	for name, text := range map[string]string{
		"DER":          string(derOf(c[0])),
		"an old label": block("X509 CERTIFICATE", derOf(c[0])),
		"from PKCS#12": "Bag Attributes\n    friendlyName: Z\xfcrich\n" + c[0],
	} {
		if got, err := Clean([]byte(text)); err != nil || string(got) != c[0] {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestParseNamesTheCause(t *testing.T) {
	c := certificates(t, 1)[0]
	for says, text := range map[string]string{
		"openssl pkcs7 -print_certs":   block("PKCS7", derOf(c)),
		"openssl pkcs7 -inform der":    "\x30\x82\x03\x00" + oidSignedData,
		"openssl pkcs12":               "\x30\x82\x09\x00\x02\x01\x03\x30\x82\x08\x00" + oidData,
		"keytool":                      "\xfe\xed\xfe\xed\x00\x00\x00\x02",
		"base64 -d":                    base64.StdEncoding.EncodeToString([]byte(c)),
		"line 1: a PEM block has lost": strings.ReplaceAll(c, "\n", " "),
		"has lost its line breaks":     `"` + strings.ReplaceAll(c, "\n", `\n`) + `"`,
		"signing request":              block("CERTIFICATE REQUEST", derOf(c)),
		"line 1: a TRUSTED":            block("TRUSTED CERTIFICATE", derOf(c)) + c,
		"line 2: the certificate":      "\n" + block("CERTIFICATE", []byte{0x30, 0}) + c,
		"no PEM certificate":           "",
	} {
		_, err := Parse([]byte(text))
		wantSays(t, says, err, says)
	}
}

func TestKeysInEveryForm(t *testing.T) {
	ec, long := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), must(rsa.GenerateKey(rand.Reader, 1024))
	ed := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	pkcs8 := func(key any) string { return block("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key))) }
	sec1 := block("EC PRIVATE KEY", must(x509.MarshalECPrivateKey(ec)))
	for kind, row := range map[string]struct {
		text string
		key  crypto.Signer
	}{
		"PKCS#8, ECDSA":         {pkcs8(ec), ec},
		"PKCS#8, RSA":           {pkcs8(long), long},
		"PKCS#8, Ed25519":       {pkcs8(ed), ed},
		"PKCS#1":                {block("RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(long)), long},
		"SEC 1":                 {sec1, ec},
		"a wrong label":         {block("RSA PRIVATE KEY", derOf(pkcs8(ec))), ec},
		"after its parameters":  {block("EC PARAMETERS", []byte{6, 0}) + sec1, ec},
		"joined to a chain":     {strings.TrimSpace(certificates(t, 1)[0]) + sec1, ec},
		"indented, as for YAML": {"  " + strings.ReplaceAll(sec1, "\n", "\n  "), ec},
	} {
		forms := textfiletest.Forms(row.text)
		if strings.Count(row.text, "BEGIN") == 1 && row.text[0] == '-' {
			forms["DER"] = derOf(row.text)
		}
		for form, raw := range forms {
			key, err := PrivateKey(raw)
			if err != nil || !key.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(row.key.Public()) {
				t.Errorf("%s, %s: %v", kind, form, err)
			}
		}
	}
}

func TestPrivateKeyNamesTheCause(t *testing.T) {
	der := must(x509.MarshalECPrivateKey(must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))))
	pbes2 := pkix.AlgorithmIdentifier{Algorithm: asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 5, 13}}
	encrypted := must(asn1.Marshal([]any{pbes2, der}))
	headers := map[string]string{"Proc-Type": "4,ENCRYPTED", "DEK-Info": "AES-256-CBC,00"}
	traditional := string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Headers: headers, Bytes: der}))
	pss := pkix.AlgorithmIdentifier{Algorithm: asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 1, 10}}
	x25519 := must(x509.MarshalPKCS8PrivateKey(must(ecdh.X25519().GenerateKey(rand.Reader))))
	postQuantum := must(x509.MarshalPKCS8PrivateKey(must(mldsa.GenerateKey(mldsa.MLDSA65()))))
	for name, row := range map[string]struct{ text, says string }{
		"ML-DSA":                 {block("PRIVATE KEY", postQuantum), "ML-DSA, which is not supported"},
		"encrypted PKCS#8":       {block("ENCRYPTED PRIVATE KEY", encrypted), "is encrypted"},
		"encrypted, traditional": {traditional, "is encrypted"},
		"OpenSSH":                {block("OPENSSH PRIVATE KEY", der), "OpenSSH"},
		"a public key":           {block("PUBLIC KEY", der), "found a public key"},
		"a certificate":          {certificates(t, 1)[0], "found a certificate"},
		"a line is missing":      {block("EC PRIVATE KEY", der[:48]), "a part of the key is missing"},
		"cut off":                {block("EC PRIVATE KEY", der)[:100], "a part of a PEM block"},
		"RSA-PSS":                {block("PRIVATE KEY", must(asn1.Marshal([]any{0, pss, der}))), "RSA-PSS"},
		"X25519":                 {block("PRIVATE KEY", x25519), "cannot sign"},
	} {
		for form, raw := range textfiletest.Forms(row.text) {
			_, err := PrivateKey(raw)
			wantSays(t, name+", "+form, err, row.says)
		}
	}
	_, err := PrivateKey(encrypted)
	wantSays(t, "encrypted DER", err, "is encrypted")
}

func TestKeyPairNamesTheCause(t *testing.T) {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	secret := block("EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key)))
	end := time.Date(2020, 1, 2, 3, 4, 5, 0, time.UTC)
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "web"}, NotBefore: end.Add(-time.Hour),
		NotAfter: end,
	}
	own := block("CERTIFICATE", must(x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)))
	other := certificates(t, 1)[0]
	for says, files := range map[string][2]string{
		`certificate 2 ("CN=web") of the chain. Put that certificate first`: {other + own, secret},
		"does not match":      {other, secret},
		"found a private key": {secret, own},
	} {
		_, err := KeyPair([]byte(files[0]), []byte(files[1]))
		wantSays(t, says, err, says)
	}
	both := []byte(secret + own + other)
	leaf := must(KeyPair(both, both)).Leaf
	wantSays(t, "expired", CheckDates(leaf, end.Add(time.Second)), `"CN=web" expired at 2020-01-02T03:04:05Z`)
	wantSays(t, "early", CheckDates(leaf, end.Add(-2*time.Hour)), "not valid before")
	if err := CheckDates(leaf, end); err != nil {
		t.Error(err)
	}
}

func FuzzPrivateKey(f *testing.F) {
	der := must(x509.MarshalECPrivateKey(must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))))
	f.Add(der)
	f.Add([]byte(block("EC PRIVATE KEY", der)))
	f.Fuzz(func(t *testing.T, raw []byte) {
		before := bytes.Clone(raw)
		if key, err := PrivateKey(raw); (key == nil) == (err == nil) || !bytes.Equal(raw, before) {
			t.Errorf("%T, %v", key, err)
		}
	})
}
