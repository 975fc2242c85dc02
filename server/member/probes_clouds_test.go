package member

import (
	"context"
	"crypto"
	"errors"
	"io"
	"testing"

	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/internal/task/probe"
)

var errOldCredentials = errors.New("the account was deleted")

// outdatedClient is a cloud's client that still has the credentials from before a repair.
type outdatedClient struct{ crypto.Signer }

func (*outdatedClient) Sign(io.Reader, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, errOldCredentials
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
