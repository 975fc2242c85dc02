package tpm

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-tpm/legacy/tpm2"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

// testdata has the evidence of an swtpm, and the CA that signed its endorsement certificate. Only a TPM can answer a
// challenge, so TestTPM in integration/suites/process covers the admission itself.

func sample(t testing.TB) (e evidence, raw []byte) {
	raw, err := os.ReadFile("testdata/evidence.json")
	if err = errors.Join(err, json.Unmarshal(raw, &e)); err != nil {
		t.Fatal(err)
	}
	return e, raw
}

func writeFile(t testing.TB, path, text string) string {
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// verify answers the challenge with a proof for a guessed secret.
func verify(v *Verifier, data []byte, now time.Time) error {
	_, err := v.Verify(context.Background(), node.Request{
		Begin: node.OtherEvidence(node.KindTPM, data), Now: func() time.Time { return now },
		Challenge: func([]byte) ([]byte, error) { return proof(make([]byte, 32), nil), nil },
	})
	return err
}

// reachedProof is the refusal of evidence that has passed every check before the challenge.
const reachedProof = "failed the attestation challenge"

func TestEvidence(t *testing.T) {
	good, _ := sample(t)
	ek, err := x509.ParseCertificate(good.Certificate)
	if err != nil {
		t.Fatal(err)
	}
	now := ek.NotBefore.Add(time.Hour)
	// certify signs the sample's key with a CA that is trusted too, or with another.
	_, caKey, _ := ed25519.GenerateKey(nil)
	_, strangeKey, _ := ed25519.GenerateKey(nil)
	ca := &x509.Certificate{
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, NotAfter: now.Add(time.Hour),
	}
	ca.Subject.CommonName = "CA"
	certify := func(c *x509.Certificate, public any, by ed25519.PrivateKey) []byte {
		der, err := x509.CreateCertificate(rand.Reader, c, ca, public, by)
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	leaf := func(end time.Time, usages ...x509.ExtKeyUsage) *x509.Certificate {
		return &x509.Certificate{KeyUsage: x509.KeyUsageKeyEncipherment, NotAfter: end, ExtKeyUsage: usages}
	}
	roots, _ := os.ReadFile("testdata/ca.pem")
	second := &pem.Block{Type: "CERTIFICATE", Bytes: certify(ca, caKey.Public(), caKey)}
	roots = append(roots, pem.EncodeToMemory(second)...)
	v, err := NewVerifier("", writeFile(t, filepath.Join(t.TempDir(), "ca.pem"), string(roots)))
	if err != nil {
		t.Fatal(err)
	}
	editAK := func(edit func(*tpm2.Public)) []byte {
		public, _ := tpm2.DecodePublic(good.AKPublic)
		edit(&public)
		raw, _ := public.Encode()
		return raw
	}
	later := now.Add(time.Hour)
	for says, edit := range map[string]func(*evidence){
		reachedProof:         func(*evidence) {},
		"not RSA":            func(e *evidence) { e.EK, _ = x509.MarshalPKIXPublicKey(caKey.Public()) },
		"has no endorsement": func(e *evidence) { e.Certificate = nil },
		"malformed":          func(e *evidence) { e.Certificate = e.Certificate[:100] },
		"not match the TPM":  func(e *evidence) { e.Certificate = certify(leaf(later), caKey.Public(), caKey) },
		"unknown authority":  func(e *evidence) { e.Certificate = certify(leaf(later), ek.PublicKey, strangeKey) },
		"expired":            func(e *evidence) { e.Certificate = certify(leaf(ek.NotBefore), ek.PublicKey, caKey) },
		"wrong key usage": func(e *evidence) {
			e.Certificate = certify(leaf(later, x509.ExtKeyUsageClientAuth), ek.PublicKey, caKey)
		},
		"exportable": func(e *evidence) {
			e.AKPublic = editAK(func(p *tpm2.Public) { p.Attributes &^= tpm2.FlagFixedTPM })
		},
		"attestation key": func(e *evidence) { e.AKCreateSignature[len(e.AKCreateSignature)-1]++ },
		"JSON of at most": func(e *evidence) { e.AKCreateData = make([]byte, maxMessage) },
		// go-attestation panics at this one.
		"not a valid TPM signing key": func(e *evidence) {
			e.AKPublic = editAK(func(p *tpm2.Public) { p.ECCParameters.Sign = nil })
			public, _ := tpm2.DecodePublic(e.AKPublic)
			created, _ := tpm2.DecodeAttestationData(e.AKCreateAttestation)
			created.AttestedCreationInfo.Name, _ = public.Name()
			e.AKCreateAttestation, _ = created.Encode()
		},
	} {
		e, _ := sample(t)
		edit(&e)
		data, _ := json.Marshal(e)
		if err := verify(v, data, now); !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
}

func TestKeysFileIsReadAgain(t *testing.T) {
	e, data := sample(t)
	path := writeFile(t, filepath.Join(t.TempDir(), "keys"), "# nobody yet\n")
	v, err := NewVerifier(path, "")
	if err != nil {
		t.Fatal(err)
	}
	hash := keyHash(e.EK)
	for _, c := range []struct{ text, says string }{
		{"", hash + " is not in"},
		{hash + " web-1\n", reachedProof},
		{hash + " web-1\nnonsense\n", "line 2"},
		{"\ufeff# rack 1\r\n\r\n  SHA256:" + strings.ToUpper(hash) + "\tweb-1 # spare\r\n", reachedProof},
		{hash + " web 1", "one word"},
		{"# " + hash, "is not in"},
	} {
		writeFile(t, path, c.text)
		if err := verify(v, data, time.Now()); !strings.Contains(fmt.Sprint(err), c.says) {
			t.Errorf("%q: got %v, want %q", c.text, err, c.says)
		}
	}
	os.Remove(path)
	if err := verify(v, data, time.Now()); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("without the file: %v", err)
	}
	if _, err := NewVerifier(path, ""); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("starting without the file: %v", err)
	}
}

// FuzzEvidence varies the TPM's structures, which anybody who knows a listed key can send.
func FuzzEvidence(f *testing.F) {
	e, _ := sample(f)
	v, err := NewVerifier(writeFile(f, filepath.Join(f.TempDir(), "keys"), keyHash(e.EK)), "")
	if err != nil {
		f.Fatal(err)
	}
	f.Add(e.AKPublic, e.AKCreateData, e.AKCreateAttestation, e.AKCreateSignature)
	f.Fuzz(func(t *testing.T, public, data, attestation, signature []byte) {
		raw, _ := json.Marshal(evidence{
			EK: e.EK, AKPublic: public, AKCreateData: data, AKCreateAttestation: attestation,
			AKCreateSignature: signature,
		})
		if verify(v, raw, time.Time{}) == nil {
			t.Error("admitted without a TPM")
		}
	})
}

func FuzzKeysFile(f *testing.F) {
	f.Add([]byte("# rack 1\n" + strings.Repeat("ab", 32) + " web-1\n"))
	f.Fuzz(func(t *testing.T, raw []byte) {
		names, _ := parseKeys(raw)
		for hash, name := range names {
			if len(hash) != 64 || identity.AgentName(name) != name {
				t.Errorf("%q: %q", hash, name)
			}
		}
	})
}
