package member

import (
	"context"
	"crypto"
	"errors"
	"io"
	"strings"
	"testing"

	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/seal"
)

var errOldCredentials = errors.New("the account was deleted")

// outdatedClient is a cloud's client that still has the credentials from before a repair.
type outdatedClient struct {
	crypto.Signer
	closed bool
}

func (*outdatedClient) URI() string { return "gcpkms:key" }

func (*outdatedClient) Sign(io.Reader, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, errOldCredentials
}

func (*outdatedClient) Wrap(context.Context, []byte, []byte) ([]byte, error) {
	return nil, errOldCredentials
}

func (*outdatedClient) Unwrap(context.Context, []byte, []byte) ([]byte, error) {
	return nil, errors.Join(seal.ErrOpen, errOldCredentials)
}

func (c *outdatedClient) Close() error {
	c.closed = true
	return nil
}

func TestProbeReopensACloudSignerOnlyAfterAFailure(t *testing.T) {
	t.Parallel()
	const uri = "awskms:key-id=k"
	m, opened := &member{}, 0
	m.openKMS = func(context.Context, string, crypto.PublicKey) (*kmskey.Key, error) {
		opened++
		return &kmskey.Key{Signer: newKey(t)}, nil
	}
	m.probed.signers.Store(uri, &kmskey.Key{Signer: &outdatedClient{}})

	if _, err := m.trySigner(t.Context(), uri, nil); err == nil || errors.Is(err, probe.Rejected) {
		t.Errorf("got %v with the old credentials, want a failure that pauses no probe", err)
	}
	for range 2 {
		if _, err := m.trySigner(t.Context(), uri, nil); err != nil || opened != 1 {
			t.Errorf("got %v after opening %d clients, want a success with one", err, opened)
		}
	}
}

func TestProbesDiscardAFailedCloudClient(t *testing.T) {
	t.Parallel()
	running := startHere(t, shortDir(t), "m1", "", func(*member) {})
	m := &member{c: &config.Server{}, data: running.data, td: running.td}
	m.c.Seal.Key, m.c.Backup.Key = "gcpkms:key", "gcpkms:key"

	for kept, try := range map[*seal.KEK]func(context.Context) error{
		&m.probed.seal: m.trySealKey, &m.probed.backup: m.tryBackupKey,
	} {
		client := &outdatedClient{}
		*kept = client
		err := try(t.Context())
		if err == nil || errors.Is(err, probe.Rejected) || strings.Contains(err.Error(), "Restore") {
			t.Errorf("got %v, want a failure without a pause or the advice for a lost key", err)
		}
		if *kept != nil || !client.closed {
			t.Errorf("the client was kept or left open after: %v", err)
		}
	}
}
