//go:build integration

package integration

import (
	"errors"
	"os/exec"
	"path/filepath"
	"testing"
)

// TestSecretsLeaveTheLog looks for a secret's name, which stands beside each copy of its ciphertext. After a restart
// the purge does not wait.
func TestSecretsLeaveTheLog(t *testing.T) {
	t.Parallel()
	b := newBroker(t, bin, 1, "")
	m := b.Members[0]
	found := func() bool {
		return exec.Command("grep", "-rqF", "shop/doomed", filepath.Join(m.Dir, "data", "raft")).Run() == nil
	}
	restart := func() {
		m.Kill()
		if err := b.RestartMember(b.ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	b.put("shop/doomed")
	b.sh("countersign secret destroy shop/doomed --confirm shop/doomed")
	kept := b.put("shop/kept")
	if !found() {
		t.Fatal("the log does not name the secret")
	}
	restart()
	b.eventually("the log is purged", func() error {
		if found() {
			return errors.New("it still has the secret")
		}
		return nil
	})
	restart()
	b.allow("shop/", "read")
	b.reads("shop/kept", kept)
}
