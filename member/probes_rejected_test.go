package member

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/seal"
)

// guardedKey is a key in a cloud that can reject the member's credentials.
type guardedKey struct {
	crypto.Signer
	rejects atomic.Bool
}

func (k *guardedKey) Sign(random io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	if k.rejects.Load() {
		return nil, status.Error(codes.Unauthenticated, "the account was deleted")
	}
	return k.Signer.Sign(random, digest, opts)
}

func TestProbeOfACloudKeyPausesAfterARejection(t *testing.T) {
	t.Parallel()
	dir, key := shortDir(t), &guardedKey{Signer: newKey(t)}
	credentials := filepath.Join(dir, "credentials")
	m := startHere(t, dir, "m1", "", func(m *member) {
		m.c.CA.Key, m.c.Backup.Dir = "awskms:key-id=k;credentials-file="+credentials, ""
		m.openKMS = func(_ context.Context, uri string, _ crypto.PublicKey) (*kmskey.Key, error) {
			return &kmskey.Key{Signer: key, URI: uri}, nil
		}
	})
	works := func() bool {
		return m.findings(t, "issuing") == "" && m.probes.Result(caKeyID()).State == probe.StateOK
	}
	until(t, "the key works", works)

	for name, repair := range map[string]func() error{
		"new credentials": func() error { return os.WriteFile(credentials, nil, 0o600) },
		"a real signature": func() error {
			signer, err := m.openKey(m.signingAuthorities()[0])
			if err != nil {
				return err
			}
			return errOf(signer.Sign(rand.Reader, make([]byte, 32), crypto.SHA256))
		},
	} {
		key.rejects.Store(true)
		m.probes.Retry(caKeyID())
		until(t, "check warns of the pause", func() bool {
			return strings.Contains(m.findings(t, "issuing"), "lockout")
		})

		key.rejects.Store(false)
		if err := repair(); err != nil {
			t.Fatal(err)
		}
		until(t, "the warning ends after "+name, works)
	}
}

// outdatedClient is a cloud's client that still has the credentials from before a repair.
type outdatedClient struct{ seal.KEK }

func (outdatedClient) URI() string { return "gcpkms:key" }

func (outdatedClient) Wrap(context.Context, []byte, []byte) ([]byte, error) {
	return nil, status.Error(codes.Unauthenticated, "the account was deleted")
}

func (c outdatedClient) Unwrap(ctx context.Context, _, _ []byte) ([]byte, error) {
	return nil, errors.Join(seal.ErrOpen, errOf(c.Wrap(ctx, nil, nil)))
}

func TestProbesReplaceARejectedClient(t *testing.T) {
	t.Parallel()
	running := startHere(t, shortDir(t), "m1", "", func(*member) {})
	m := &member{c: &config.Server{}, data: running.data, td: running.td}
	m.c.Seal.Key, m.c.Backup.Key = running.c.Seal.Key, "gcpkms:key"
	m.probed.sealRejected, m.probed.seal, m.probed.backup = true, outdatedClient{}, outdatedClient{}

	if err := m.trySealKey(t.Context()); !errors.Is(err, probe.Rejected) || strings.Contains(err.Error(), "Restore") {
		t.Errorf("seal.key gives %v, want a rejection without the advice for a lost key", err)
	}
	if err := m.trySealKey(t.Context()); err != nil {
		t.Errorf("seal.key still fails with a new client: %v", err)
	}
	if err := m.tryBackupKey(t.Context()); !errors.Is(err, probe.Rejected) || m.probed.backup != nil {
		t.Errorf("backup.key gives %v and keeps the client %v, want a rejection and no client", err, m.probed.backup)
	}
}

func TestCollectorThatRejectsTheCertificate(t *testing.T) {
	t.Parallel()
	collector := httptest.NewUnstartedServer(http.NotFoundHandler())
	collector.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	collector.StartTLS()
	t.Cleanup(collector.Close)
	dir := shortDir(t)
	roots := filepath.Join(dir, "roots.pem")
	if err := os.WriteFile(roots, certificatesPEM(collector.Certificate()), 0o600); err != nil {
		t.Fatal(err)
	}

	m := startHere(t, dir, "m1", "", func(m *member) {
		m.c.Audit.Syslog = &config.AuditSyslog{Address: collector.Listener.Addr().String(), CAFile: roots}
	})
	rejected := func() bool { return errors.Is(m.probes.Result(collectorID()).Err, probe.Rejected) }
	until(t, "the alert counts as a rejection", rejected)

	collector.Close()
	until(t, "an outage does not count as one", func() bool { return !rejected() })
}
