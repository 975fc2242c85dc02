// Package backupkeys serves the calls that set and describe the cluster's backup key, and the call that saves a
// backup without it.
//
// The package gets no function that decrypts, so none of its calls can return the key.
package backupkeys

import (
	"context"
	"fmt"
	"io"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/server/calls/rpc"
)

// State is the part of the replicated state that the service uses.
type State interface {
	BackupKey() (*identity.BackupKey, bool)
	// PutBackupKey MUST fail unless k.Revision is that of the stored key, or zero while there is none.
	PutBackupKey(ctx context.Context, k identity.BackupKey) error
}

type chunks = grpc.ServerStreamingServer[adminv1.BackupChunk]

// Service implements adminv1.BackupKeysServer.
type Service struct {
	adminv1.UnsafeBackupKeysServer

	TrustDomain spiffeid.TrustDomain
	State       State
	Seal        func(plaintext, ad []byte) ([]byte, error) // under the active data key
	// IsSealKey reports whether key is this member's seal key.
	IsSealKey func(ctx context.Context, key []byte) bool
	// Save writes a backup that key encrypts. It MUST fail if this member has a backup key.
	Save func(ctx context.Context, w io.Writer, key []byte) error
	// Stream sends what save writes, and MUST return only after save has.
	Stream func(stream chunks, save func(context.Context, io.Writer) error) error
}

// GetBackupKey describes the cluster's backup key.
func (s Service) GetBackupKey(context.Context, *adminv1.GetBackupKeyRequest) (*adminv1.BackupKey, error) {
	k, ok := s.State.BackupKey()
	if !ok {
		return nil, fmt.Errorf("%w: the cluster has no backup key. To give it one, run: "+
			"`countersign backup key set FILE`", identity.ErrNotFound)
	}
	return &adminv1.BackupKey{Fingerprint: k.Fingerprint}, nil
}

// SetBackupKey stores the cluster's backup key. It replaces a different key only on request, because a mistake would
// otherwise show only in a restore.
func (s Service) SetBackupKey(ctx context.Context,
	req *adminv1.SetBackupKeyRequest) (*adminv1.SetBackupKeyResponse, error) {
	defer clear(req.Key)
	if err := checkLength(req.Key); err != nil {
		return nil, err
	}

	next := identity.BackupKey{Fingerprint: keyfile.Fingerprint(req.Key)}
	res := &adminv1.SetBackupKeyResponse{Fingerprint: next.Fingerprint}
	rpc.About(ctx, "", audit.Detail{Key: "fingerprint", Value: next.Fingerprint})
	if old, ok := s.State.BackupKey(); ok {
		res.PreviousFingerprint, next.Revision = old.Fingerprint, old.Revision
		if old.Fingerprint == next.Fingerprint {
			return res, nil
		}
		if !req.Replace {
			return nil, fmt.Errorf("%w: the cluster has a different backup key (its fingerprint is %s, and yours "+
				"is %s). To replace it, add --replace, and keep the old key for the backups that it has encrypted",
				identity.ErrExists, old.Fingerprint, next.Fingerprint)
		}
	}

	if err := s.checkNotSealKey(ctx, req.Key); err != nil {
		return nil, err
	}

	var err error
	if next.SealedKey, err = s.Seal(req.Key, identity.BackupKeyAD(s.TrustDomain)); err != nil {
		return nil, fmt.Errorf("encrypting the backup key: %w", err)
	}
	if err := s.State.PutBackupKey(ctx, next); err != nil {
		return nil, fmt.Errorf("storing the backup key: %w", err)
	}
	return res, nil
}

// SaveBackupWithKey streams a backup that the caller's key encrypts.
//
// It is a call of its own because a member of an earlier release would ignore a new field of SaveBackup, and answer
// with a backup that the caller's key does not open.
func (s Service) SaveBackupWithKey(req *adminv1.SaveBackupWithKeyRequest, stream chunks) error {
	defer clear(req.Key)
	if err := checkLength(req.Key); err != nil {
		return err
	}
	ctx := stream.Context()
	rpc.About(ctx, "", audit.Detail{Key: "fingerprint", Value: keyfile.Fingerprint(req.Key)})

	// The local admin can read the seal key's file, so their own key gains them nothing. A remote admin cannot.
	if rpc.CallOf(ctx).Kind != rpc.Local {
		return fmt.Errorf("%w: only the local admin can choose the key of a backup. Run the command on the member",
			identity.ErrDenied)
	}
	if err := s.checkNotSealKey(ctx, req.Key); err != nil {
		return err
	}

	return s.Stream(stream, func(ctx context.Context, w io.Writer) error { return s.Save(ctx, w, req.Key) })
}

func checkLength(key []byte) error {
	if len(key) != keyfile.KeyBytes {
		return fmt.Errorf("%w: a backup key has %d bytes, not %d", identity.ErrInvalid, keyfile.KeyBytes, len(key))
	}
	return nil
}

// checkNotSealKey catches a likely mistake, because the seal key is the only key file on a member.
func (s Service) checkNotSealKey(ctx context.Context, key []byte) error {
	if s.IsSealKey(ctx, key) {
		return fmt.Errorf("%w: that is this member's seal key, which would be lost together with the member. "+
			"Create a backup key on your own machine (docs/operate/backup.md#create-the-key)", identity.ErrInvalid)
	}
	return nil
}
