// Package roottest makes several certificates for the key of one root, as a company's CA does over the years.
package roottest

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"testing"
	"time"
)

// Root is a self-signed certificate with its key.
type Root struct {
	*x509.Certificate
	Key crypto.Signer
}

// New returns a root with a new key. All such roots have the same subject.
func New(t testing.TB) Root {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return sign(t, key, &x509.Certificate{
		Subject: pkix.Name{CommonName: "root"}, NotBefore: time.Now(), NotAfter: time.Now().Add(time.Hour),
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true,
	})
}

// Extended returns a certificate for the same key and subject that lasts a year longer.
func (r Root) Extended(t testing.TB) Root {
	t.Helper()
	template := *r.Certificate
	template.NotAfter = template.NotAfter.AddDate(1, 0, 0)
	return sign(t, r.Key, &template)
}

// Renamed returns a certificate for the same key with another subject and another key ID.
func (r Root) Renamed(t testing.TB) Root {
	t.Helper()
	template, name := *r.Certificate, rand.Text()
	template.RawSubject, template.Subject, template.SubjectKeyId = nil, pkix.Name{CommonName: name}, []byte(name)
	return sign(t, r.Key, &template)
}

// WithUniqueIdentifier returns a certificate for the same key whose subject has an attribute that is a bit string.
func (r Root) WithUniqueIdentifier(t testing.TB) Root {
	t.Helper()
	template := *r.Certificate
	template.RawSubject, template.Subject.ExtraNames = nil, []pkix.AttributeTypeAndValue{
		{Type: asn1.ObjectIdentifier{2, 5, 4, 45}, Value: asn1.BitString{Bytes: []byte{1}, BitLength: 8}},
	}
	return sign(t, r.Key, &template)
}

func sign(t testing.TB, key crypto.Signer, template *x509.Certificate) Root {
	t.Helper()
	template.SerialNumber = nil // package x509 chooses a new one
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return Root{cert, key}
}
