package federation

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// renewingCache always has a new certificate that lasts an hour, so the manager renews without a CA.
type renewingCache struct{ noCache }

func (renewingCache) Get(_ context.Context, host string) ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{DNSNames: []string{host}, NotBefore: time.Now(), NotAfter: time.Now().Add(time.Hour)}
	cert, certErr := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	der, keyErr := x509.MarshalECPrivateKey(key)
	text := pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der})
	text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})...)
	return text, errors.Join(certErr, keyErr)
}

func TestFirstToEndFollowsARenewalAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const host = "a.example.org"
		a, err := NewACME(ACMEConfig{
			Directory: "https://ca.test/dir", Hosts: []string{host}, Cache: renewingCache{}, Log: quiet(),
		})
		if err != nil {
			t.Fatal(err)
		}
		if err := a.obtain(host); err != nil {
			t.Fatal(err)
		}
		old := a.FirstToEnd().NotAfter
		time.Sleep(55 * time.Minute)
		if got := a.FirstToEnd().NotAfter; !got.After(old) {
			t.Errorf("the certificate ends at %s, want the renewed one, which ends later", got)
		}
	})
}
