package callmeta

import (
	"context"

	"google.golang.org/grpc/metadata"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// This file keeps a backup from counting before it is stored. A member cannot see that the client's disk is full,
// so the client promises to confirm the backup. Without that promise, a backup counts once it is sent.

const receiptHeader = "countersign-backup-receipt"

// PromiseReceipt marks a call of SaveBackup whose client will call ConfirmBackup.
func PromiseReceipt(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, receiptHeader, "follows")
}

// ReceiptPromised reports whether an incoming call has that mark.
func ReceiptPromised(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, receiptHeader)) > 0
}

// Receipts serves the BackupReceipts API.
type Receipts struct {
	adminv1.UnsafeBackupReceiptsServer
	Stored func(revision uint64) // nil: this member makes no backups
}

// ConfirmBackup notes a stored backup.
func (s Receipts) ConfirmBackup(_ context.Context,
	req *adminv1.ConfirmBackupRequest) (*adminv1.ConfirmBackupResponse, error) {
	if s.Stored != nil {
		s.Stored(req.Revision)
	}
	return &adminv1.ConfirmBackupResponse{}, nil
}
