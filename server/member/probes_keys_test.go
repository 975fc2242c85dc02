package member

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptrace"
	"testing"

	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/store/seal"
)

// encryptOnly is a key whose policy forbids decryption.
type encryptOnly struct{ seal.KEK }

func (encryptOnly) Unwrap(context.Context, []byte, []byte) ([]byte, error) {
	return nil, seal.ErrDenied
}

func TestProbesOfKeysInVault(t *testing.T) {
	t.Parallel()
	v, dir := newStandIn(t), shortDir(t)
	m := startHere(t, dir, "m1", v.settings(t, dir), func(m *member) {
		m.c.Backup.Key = "transit:transit/backup"
	})
	watched := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{GetConn: func(string) {
		if err := m.keyCalls.Check(0); err != nil {
			t.Errorf("a slow probe would make the leader step down: %v", err)
		}
	}})
	if err := errors.Join(m.trySealKey(watched), m.tryBackupKey(watched)); err != nil {
		t.Fatal(err)
	}
	m.probed.backup = encryptOnly{m.probed.backup}
	if err := m.tryBackupKey(t.Context()); err != nil {
		t.Errorf("a backup key that may only encrypt fails: %v", err)
	}
	v.set(func() { v.status = http.StatusForbidden })
	if err := m.tryBackupKey(t.Context()); err == nil || errors.Is(err, probe.Rejected) {
		t.Errorf("got %v for a backup key that may not encrypt, want a failure that pauses no probe", err)
	}
}
