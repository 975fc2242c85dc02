package callmeta

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// This file lets a member tell the client of SaveBackup that the backup's key is in the member's data folder,
// where it is lost together with the data. Only the member knows that folder.

const inData = "countersign-backup-key-in-data"

// MarkKeyInData marks the answer to the call that ctx belongs to. Outside a call it does nothing.
func MarkKeyInData(ctx context.Context) { _ = grpc.SetTrailer(ctx, metadata.Pairs(inData, "true")) }

// KeyInData reports whether a trailer has that mark.
func KeyInData(trailer metadata.MD) bool { return len(trailer.Get(inData)) > 0 }
