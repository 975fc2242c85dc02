package member

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/store/seal"
)

// testdata/release1 comes from a member of the first release (commit c55a31e) that was stopped on 18 December 2026. It
// holds the data folder, without locks and reserve, and the last backup. Its key is used nowhere else.
const release1 = "testdata/release1"

// release1Member is a member of this release with a copy of that folder, on the evening of that day.
func release1Member(t *testing.T) (*config.Server, func(*member)) {
	t.Helper()
	c := testConfig(t)
	copyPrivate(t, c.DataDir, filepath.Join(release1, "data"))
	c.Seal.Key = "file:" + filepath.Join(c.DataDir, "kek")
	c.Backup.Key = c.Seal.Key
	began := time.Now()
	return c, func(m *member) {
		m.hooks.now = func() time.Time {
			return time.Date(2026, 12, 18, 18, 0, 0, 0, time.UTC).Add(time.Since(began)).Round(0)
		}
	}
}

// release1State is the state as the member of the first release had it at the end, to the byte.
func release1State(t *testing.T, key string) []byte {
	t.Helper()
	kek, err := seal.OpenKEK(t.Context(), key, seal.Options{MustExist: true})
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.Open(filepath.Join(release1, "backup"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	b, err := backup.Open(t.Context(), f, kek, spiffeid.RequireTrustDomainFromString("example.org"))
	if err != nil {
		t.Fatal(err)
	}
	state, err := io.ReadAll(b.State)
	if err != nil || b.Header.Level != 2 || b.Header.Revision != 31 {
		t.Fatalf("%+v, %v", b.Header, err)
	}
	return state
}

// TestFirstReleaseState: from the state's file, and from snapshot and log without it, a member has the very state that
// one of the first release had.
func TestFirstReleaseState(t *testing.T) {
	for _, from := range []string{"the state's file", "snapshot and log"} {
		t.Run(from, func(t *testing.T) {
			c, asOf := release1Member(t)
			if from != "the state's file" {
				if err := os.RemoveAll(filepath.Join(c.DataDir, "state")); err != nil {
					t.Fatal(err)
				}
			}
			m := newMember(c, slog.New(slog.DiscardHandler))
			asOf(m)
			defer func() {
				for i := len(m.closers) - 1; i >= 0; i-- {
					if err := m.closers[i].Close(); err != nil {
						t.Error(err)
					}
				}
			}()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			// Start the member without its server, which would write.
			if err := errors.Join(m.listen(ctx), m.open(ctx)); err != nil {
				t.Fatal(err)
			}
			if fromFile := from == "the state's file"; fromFile != (m.store.Revision() == 31) {
				t.Errorf("it begins with revision %d", m.store.Revision())
			}
			if err := m.replicate(ctx); err != nil {
				t.Fatal(err)
			}
			if err := m.node.WaitComplete(ctx); err != nil {
				t.Fatal(err)
			}
			snap, err := m.store.Snapshot()
			if err != nil {
				t.Fatal(err)
			}
			defer snap.Release()
			var got bytes.Buffer
			if _, err := snap.WriteTo(&got); err != nil || !bytes.Equal(got.Bytes(), release1State(t, c.Seal.Key)) {
				t.Errorf("it has another state (revision %d), %v", m.store.Revision(), err)
			}
		})
	}
}

// signs checks that the member issues under the authority that the first release made.
func (m *member) signs(t *testing.T) {
	t.Helper()
	prepared, err := m.ca.PrepareX509(identity.Issuance{
		ID: spiffeid.RequireFromString("spiffe://example.org/web"), PublicKey: m.data.MemberKey.Private.Public(),
	})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := prepared.Issue()
	if err != nil {
		t.Fatal(err)
	}
	issuer, err := x509.ParseCertificate(svid.Chain[1])
	if err != nil || hex.EncodeToString(issuer.AuthorityKeyId) != "ea15b9f956e8b5629321d46d4124469bc4a71963" {
		t.Errorf("its issuer is under %x, %v", issuer.AuthorityKeyId, err)
	}
}

// TestFirstReleaseFolder: a member goes on where the first release stopped, raises the level, and goes on again.
func TestFirstReleaseFolder(t *testing.T) {
	c, asOf := release1Member(t)
	roots := x509.NewCertPool()
	for range 2 {
		m, _, stop := startMember(t, c, asOf)
		m.signs(t)
		if n := len(m.store.Authorities()); n != 3 {
			t.Errorf("%d authorities", n)
		}
		if es, _ := m.store.Entries("", 10); len(es) != 2 {
			t.Errorf("%d entries", len(es))
		}
		for id, banned := range map[string]bool{
			"EDC7JRO5UCDHNM63STO63P2DGM": false, "6OYUVGWNA2GDXPCSCMPYTTSU72": true,
		} {
			if a, ok := m.store.Agent("spiffe://example.org/countersign/agent/join/" + id); !ok || a.Banned != banned {
				t.Errorf("agent %s: %+v", id, a)
			}
		}
		for _, der := range m.store.Bundle().X509 {
			cert, err := x509.ParseCertificate(der)
			if err != nil {
				t.Fatal(err)
			}
			roots.AddCert(cert)
		}
		stop()
	}
	rep, err := audit.VerifyDir(filepath.Join(c.DataDir, "audit"), audit.VerifyConfig{Roots: roots})
	if err != nil || len(rep.Faults) > 0 || rep.Records <= 65 {
		t.Errorf("its audit log: %+v, %v", rep, err)
	}
}

// TestFirstReleaseBackup restores the first release's backup.
func TestFirstReleaseBackup(t *testing.T) {
	c, asOf := release1Member(t)
	kek := filepath.Join(filepath.Dir(c.DataDir), "kek")
	if err := os.Rename(filepath.Join(c.DataDir, "kek"), kek); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(c.DataDir); err != nil {
		t.Fatal(err)
	}
	c.Seal.Key, c.Backup.Key = "file:"+kek, "file:"+kek
	res, err := dirOf(t, c).Restore(t.Context(), c, filepath.Join(release1, "backup"),
		time.Date(2026, 12, 18, 17, 0, 0, 0, time.UTC), nil)
	if err != nil {
		t.Fatal(err)
	}
	want := backups.StateReport{
		TrustDomain: "example.org", Revision: 31, Sequence: 3, Level: 2, Entries: 2, KubeClusters: 1, JoinTokens: 3,
		Agents: 2, Banned: 1, Authorities: 3, Members: 1, SealTerms: 2,
	}
	if *res.Backup.State != want {
		t.Errorf("the report says %+v", *res.Backup.State)
	}
	m, _, _ := startMember(t, c, asOf)
	m.signs(t)
}

// copyPrivate copies a folder so that its owner alone can read it. Git keeps no more than who may execute a file.
func copyPrivate(t *testing.T, to, from string) {
	t.Helper()
	if err := os.CopyFS(to, os.DirFS(from)); err != nil {
		t.Fatal(err)
	}
	err := filepath.Walk(to, func(path string, info os.FileInfo, err error) error {
		if err != nil {
			return err
		}
		if info.IsDir() {
			return os.Chmod(path, 0o700)
		}
		return os.Chmod(path, 0o600)
	})
	if err != nil {
		t.Fatal(err)
	}
}
