package upstream

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/servertest/failovertest"
)

// diskWith returns an intermediate below a root. edit changes their templates.
func diskWith(t *testing.T, edit func(root, signer *x509.Certificate)) *Disk {
	root, signer, dir := roottest.New(t), roottest.New(t).Renamed(t), t.TempDir()
	edit(root.Certificate, signer.Certificate)
	var chain []byte
	for _, c := range []roottest.Root{signer, root} {
		der, err := x509.CreateCertificate(rand.Reader, c.Certificate, root.Certificate, c.PublicKey, root.Key)
		if err != nil {
			t.Fatal(err)
		}
		chain = append(chain, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	key, err := x509.MarshalPKCS8PrivateKey(signer.Key)
	c := DiskConfig{CertFile: filepath.Join(dir, "ca.pem"), KeyFile: filepath.Join(dir, "key.pem"), Now: time.Now}
	if err := errors.Join(err, os.WriteFile(c.CertFile, chain, 0o600),
		os.WriteFile(c.KeyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), 0o600)); err != nil {
		t.Fatal(err)
	}
	return &Disk{c}
}

func TestDiskProbeAgreesWithARealSignature(t *testing.T) {
	type cert = x509.Certificate
	for i, c := range []struct {
		want string
		edit func(root, signer *cert)
	}{
		{"<nil>", func(_, _ *cert) {}},
		{"<nil>", func(root, signer *cert) { root.MaxPathLen, signer.MaxPathLen = 3, 2 }},
		{"<nil>", func(root, _ *cert) { root.PermittedURIDomains = []string{trustDomain().Name()} }},
		{"<nil>", func(root, _ *cert) { root.PermittedDNSDomains = []string{"other.org"} }},
		{"path length", func(_, signer *cert) { signer.MaxPathLen = 1 }},
		{"path length", func(root, _ *cert) { root.MaxPathLen = 2 }},
		{"name constraints", func(root, _ *cert) { root.PermittedURIDomains = []string{"other.org"} }},
		{"name constraints", func(_, signer *cert) { signer.ExcludedURIDomains = []string{trustDomain().Name()} }},
		{"key usages", func(_, signer *cert) { signer.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth} }},
		{"cannot sign", func(_, signer *cert) { signer.KeyUsage = x509.KeyUsageDigitalSignature }},
		{"expired", func(_, signer *cert) { signer.NotAfter = time.Now().Add(-time.Second) }},
		{"expired", func(root, _ *cert) { root.NotAfter = time.Now().Add(-time.Second) }},
		{"does not match", func(_, signer *cert) { signer.PublicKey = roottest.New(t).PublicKey }},
	} {
		disk := diskWith(t, c.edit)
		_, probed := disk.Probe(t.Context(), trustDomain())
		_, _, signed := ca.NewX509AuthorityUnder(t.Context(), trustDomain(), identity.P256, disk, nil, 24*time.Hour,
			time.Now)
		if !strings.Contains(fmt.Sprint(probed), c.want) || (probed == nil) != (signed == nil) {
			t.Errorf("case %d: the probe gives %v and a signature gives %v, want %q", i, probed, signed, c.want)
		}
	}
}

func TestClusterProbeNeedsADownstreamEntry(t *testing.T) {
	var deleted atomic.Bool
	up, _ := upstreamOf(t, failovertest.Healthy(t, failovertest.Caller{
		Admit: func(string) error {
			if deleted.Load() {
				return identity.ErrDenied
			}
			return nil
		},
		Answer: func(c *failovertest.Cluster, _ func(proto.Message) error) (proto.Message, error) {
			return api.BundleToWire(c.Bundle), nil
		},
	}))
	if roots, err := up.Probe(t.Context()); err != nil || len(roots) != 1 {
		t.Errorf("got %d roots and %v, want one root", len(roots), err)
	}
	deleted.Store(true)
	if _, err := up.Probe(t.Context()); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("without the entry, got %v, want a denial", err)
	}
}
