package pubkeys

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// wantStored checks the life of a record that an earlier release stored.
func wantStored(t *testing.T, stored, public Keys, exposed bool) {
	t.Helper()
	cleaned := stored.Cleaned()
	if got := stored.Public(); !got.Equal(public) || !cleaned.Public().Equal(public) {
		t.Errorf("served: %s, and after the cleaning %s", got, cleaned.Public())
	}
	if stored.Exposed() != exposed || cleaned.Exposed() != exposed || public.Exposed() {
		t.Errorf("exposed: %t, and after the cleaning %t", stored.Exposed(), cleaned.Exposed())
	}
	if !cleaned.Cleaned().Equal(cleaned) || !public.Replacing(stored).Equal(cleaned) {
		t.Errorf("%s does not stay as it is", cleaned)
	}
	if other := (Keys{}); !other.Replacing(cleaned).Equal(other) {
		t.Error("other keys inherit the note")
	}
}

func TestCAFile(t *testing.T) {
	private := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	encode := func(label string, der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}))
	}
	c, der := &x509.Certificate{}, must(x509.MarshalPKCS8PrivateKey(private))
	cert := encode("CERTIFICATE", must(x509.CreateCertificate(rand.Reader, c, c, private.Public(), private)))
	key := encode("PRIVATE KEY", der)
	for name, c := range map[string]struct {
		text    string
		exposed bool
	}{
		"only a certificate":  {cert, false},
		"a comment":           {"# the private key is in the safe\n" + cert, false},
		"a key first":         {key + cert, true},
		"a damaged key":       {cert + key[:120], true},
		"a key commented out": {cert + "# " + strings.ReplaceAll(key, "\n", "\n# "), true},
		"a key in UTF-16":     {cert + strings.Join(strings.Split(key, ""), "\x00"), true},
		"a key in base64":     {cert + base64.StdEncoding.EncodeToString([]byte(key)), true},
		"a mislabelled key":   {encode("CERTIFICATE", der) + cert, true},
		"a printed key":       {"Private-Key: (256 bit)\npriv:\n    00:c1\n" + cert, true},
	} {
		t.Run(name, func(t *testing.T) {
			in, want := Keys{CA: []byte(c.text)}, Keys{CA: []byte(cert)}
			if got, warnings, err := in.Accept(); err != nil || !got.Equal(want) || (warnings != nil) != c.exposed {
				t.Errorf("got %s, %q, %v", got, warnings, err)
			}
			wantStored(t, in, want, c.exposed)
			if !x509.NewCertPool().AppendCertsFromPEM(in.Cleaned().CA) {
				t.Error("an older member cannot read the cleaned file")
			}
		})
	}
	alone := Keys{CA: []byte(key)}
	if _, _, err := alone.Accept(); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a key alone: %v", err)
	}
	wantStored(t, alone, Keys{CA: []byte(noCertificate)}, true)
	if _, err := certfile.Pool(alone.Cleaned().CA); err == nil || len(alone.Public().CA) == 0 {
		t.Error("a file without a certificate comes to trust somebody")
	}
}

func TestKeySet(t *testing.T) {
	const (
		members = `"e":"AQAB","kid":"a","kty":"RSA","n":"AQ"`
		public  = `{"keys":[{` + members + `}]}`
		secret  = `"SECRETSECRETSECRETSECRET"`
	)
	for name, c := range map[string]struct {
		text             string
		refused, exposed bool
	}{
		"a certificate":         {text: `{"keys":[{` + members + `,"x5c":["!"]}]}`},
		"empty private members": {text: `{"keys":[{` + members + `,"d":null,"oth":[],"p":""}]}`},
		"a prime":               {`{"keys":[{` + members + `,"p":` + secret + `}]}`, true, true},
		"an unknown type":       {`{"keys":[{"kty":"OKP","d":` + secret + `},{` + members + `}]}`, true, true},
		"a key beside the list": {`{"keys":[{` + members + `}],"mine":{"d":` + secret + `}}`, false, true},
		"two lists":             {`{"keys":[{"d":` + secret + `}],"keys":[{` + members + `}]}`, false, true},
	} {
		t.Run(name, func(t *testing.T) {
			in, want := Keys{JWKS: []byte(c.text)}, Keys{JWKS: []byte(public)}
			if got, _, err := in.Accept(); (err != nil) != c.refused || err == nil && !got.Equal(want) {
				t.Errorf("got %s, %v", got, err)
			}
			wantStored(t, in, want, c.exposed)
			if cleaned := in.Cleaned().JWKS; !json.Valid(cleaned) || bytes.Contains(cleaned, []byte("SECRET")) {
				t.Errorf("cleaned: %s", cleaned)
			}
		})
	}
	plain := Keys{JWKS: []byte("{\n  \"keys\": [{\"n\": \"AQ\", \"kid\": \"a&b\"}]\n}\n")}
	wantStored(t, plain, plain, false)
}
