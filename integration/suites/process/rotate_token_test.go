//go:build integration

package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestRotationInToken replaces an authority whose key is in a PKCS#11 token (SoftHSM, for real) by one with another key
// there. It is refused while ca.key names the same key, and nothing signs with the new one before every member can.
func TestRotationInToken(t *testing.T) {
	tok := newToken(t) // not safe for concurrent use
	t.Parallel()
	was, is := tok.URI("ca-2030"), tok.URI("ca-2031")
	r := newRotation(t, shortLives+fmt.Sprintf("ca:\n  key: %q\n", was))
	old := r.State().In("x509", "active")[0]
	for _, args := range [][]string{{"bundle", "rotate"}, {"bundle", "prepare"}, {"authority", "taint", "--now"}} {
		if _, err := r.Admin(r.Ctx, args...); err == nil || !strings.Contains(err.Error(), "ca.old_keys") {
			t.Errorf("%v with the same key: %v", args, err)
		}
	}
	moved := func(m *cluster.Member) {
		t.Helper()
		yaml := filepath.Join(m.Dir, "server.yaml")
		text, err := os.ReadFile(yaml)
		if err != nil {
			t.Fatal(err)
		}
		from, to := fmt.Sprintf("key: %q\n", was), fmt.Sprintf("key: %q\n  old_keys: [%q]\n", is, was)
		if !strings.Contains(string(text), from) {
			t.Fatalf("no ca.key in %s", text)
		}
		if err := os.WriteFile(yaml, []byte(strings.Replace(string(text), from, to, 1)), 0o600); err != nil {
			t.Fatal(err)
		}
		m.Kill()
		if err := r.RestartMember(r.Ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	late := r.Leader(r.Ctx)
	if late == nil {
		t.Fatal("no leader")
	}
	for _, m := range r.Members {
		if m != late {
			moved(m)
		}
	}
	// A member that knows only the old key can neither create the new authority nor sign under it, even as the leader.
	r.MustAdmin("bundle", "rotate") // at whichever member knows the new key
	r.Reaches("x509", "it waits for the member that has not the new key", func(s harness.RotationStatus) bool {
		said := s.Problem
		for _, w := range s.Gate.Waiting {
			said += w.Because
		}
		return s.Phase == "prepare" && strings.Contains(said, "ca.old_keys") ||
			s.Phase == "activate" && strings.Contains(said, "cannot use the new authority's key")
	})
	if s := r.State(); s.In("x509", "active")[0] != old {
		t.Error("the new one signs already")
	}
	r.Shaken()
	moved(late)
	r.Reaches("x509", "the rotation ends", harness.Phase("done"))
	r.Shaken()
	list := r.MustAdmin("authority", "list")
	if !strings.Contains(list, is) || strings.Contains(list, tok.PIN) {
		t.Errorf("the authorities: %s", list)
	}
	if s := r.State(); len(s.In("x509", "revoked")) != 1 || len(s.Bundle.X509Authorities) != 1 ||
		s.In("x509", "active")[0] == old {
		t.Errorf("%+v", s)
	}
}
