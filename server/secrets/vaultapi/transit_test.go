package vaultapi

import (
	"context"
	"testing"

	"countersign.io/countersign/identity"
)

func TestTransitPaths(t *testing.T) {
	w := newWorld(t)
	w.cfg.Transit = func(_ context.Context, _ Caller, use KeyUse) (KeyResult, error) {
		switch use.Key {
		case "k", "team/k", "team/sha1":
			return KeyResult{Output: []byte("by " + use.Key)}, nil
		case "team/k/sha2-384":
			return KeyResult{}, identity.ErrNotFound
		}
		return KeyResult{}, identity.ErrDenied
	}
	token := w.goodJWT()
	for _, c := range []struct {
		path   string
		status int
		text   string
	}{
		{"sign/k", 200, `"by k"`},
		{"sign/k/sha2-256", 200, `"by k"`},
		{"hmac/team/k/sha2-256", 200, `"by team/k"`},
		{"sign/team/sha1", 200, `"by team/sha1"`},
		{"sign/k/sha2-512", 400, "unsupported hash"},
		{"sign/k/none", 400, "unsupported hash"},
		{"verify/k/sha3-256", 400, "unsupported hash"},
		{"hmac/team/k/sha2-384", 400, "unsupported hash"},
		{"sign/other", 403, `["permission denied"]`},
		{"sign/other/sha2-256", 403, `["permission denied"]`},
		{"sign/k/shared", 403, `["permission denied"]`},
		{"rewrap/k", 400, "unsupported path"},
		{"datakey/plaintext/k", 400, "unsupported path"},
		{"random/32", 400, "unsupported path"},
		{"hash/sha2-256", 400, "unsupported path"},
		{"keys/k/rotate", 400, "unsupported path"},
	} {
		w.expect(c.status, c.text, "POST transit/"+c.path+` {"input":"YQ=="}`, token)
	}
}

func TestOtherLoginsAreNamedUnsupported(t *testing.T) {
	w := newWorld(t)
	for _, path := range []string{"approle/login", "userpass/login/me", "team/kubernetes/login"} {
		w.expect(400, "are not supported", "POST auth/"+path)
	}
	w.expect(403, `["permission denied"]`, "GET secret/data/auth/a/login")
}
