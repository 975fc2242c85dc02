// Package receipt keeps a backup from counting before it is stored. A member cannot see that the client's disk is full,
// so the client promises to confirm the backup. Earlier releases promise nothing, and theirs count once they are sent.
package receipt

import (
	"context"

	"google.golang.org/grpc/metadata"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

const header = "countersign-backup-receipt"

// Promise marks a call of SaveBackup whose client will call ConfirmBackup.
func Promise(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, header, "follows")
}

// Promised reports whether an incoming call has that mark.
func Promised(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, header)) > 0
}

// Service serves the BackupReceipts API.
type Service struct {
	adminv1.UnsafeBackupReceiptsServer
	Stored func(revision uint64) // nil: this member makes no backups
}

// ConfirmBackup notes a stored backup.
func (s Service) ConfirmBackup(_ context.Context,
	req *adminv1.ConfirmBackupRequest) (*adminv1.ConfirmBackupResponse, error) {
	if s.Stored != nil {
		s.Stored(req.Revision)
	}
	return &adminv1.ConfirmBackupResponse{}, nil
}
