package member

import (
	"context"
	"crypto"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/identity"
)

// hangingSigner does not answer while its lock is held.
type hangingSigner struct {
	crypto.Signer
	hung *sync.Mutex
}

func (s hangingSigner) Sign(random io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	s.hung.Lock()
	defer s.hung.Unlock()
	return s.Signer.Sign(random, digest, opts)
}

func TestLeaderWithHungKMSStepsAside(t *testing.T) {
	t.Parallel()
	const yaml = "ca:\n  key: \"" + bareKey + "\"\n"
	dir, vault, hung := shortDir(t), &rotatingVault{}, &sync.Mutex{}
	vault.rotate(t)
	sick := startHere(t, dir, "a", yaml, func(m *member) {
		m.openKMS = func(ctx context.Context, uri string, public crypto.PublicKey) (*kmskey.Key, error) {
			key, err := vault.open(ctx, uri, public)
			if err == nil {
				key.Signer = hangingSigner{key.Signer, hung}
			}
			return key, err
		}
	})
	token, err := sick.adminClient(t).CreateToken(t.Context(),
		&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
	if err != nil {
		t.Fatal(err)
	}
	join := filepath.Join(dir, "join")
	if err := os.WriteFile(join, []byte(token.Token), 0o600); err != nil {
		t.Fatal(err)
	}
	well := startHere(t, dir, "b", yaml+"join_token_file: "+join+"\n", func(m *member) { m.openKMS = vault.open })
	key, _, err := sick.x509Key()(t.Context(), identity.P256)
	if err != nil {
		t.Fatal(err)
	}

	hung.Lock()
	defer hung.Unlock()
	go func() { _, _ = key.Sign(nil, make([]byte, 32), crypto.SHA256) }()
	until(t, "the other member leads, and knows why", func() bool {
		s, err := well.node.Health(t.Context())
		return err == nil && well.node.IsLeader() && strings.Contains(s[0].Impaired, "ca.key has hung")
	})
	if warnings := strings.Join(sick.healthWarnings(), "\n"); !strings.Contains(warnings, "ca.key has hung") {
		t.Errorf("the sick member's warnings: %q", warnings)
	}
	if err := sick.member.ready(); err != nil {
		t.Errorf("it has an issuer, and must go on issuing: %v", err)
	}
}
