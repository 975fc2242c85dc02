package export

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/servertest"
)

// stalledClient never reads.
type stalledClient struct {
	grpc.ServerStream
	ctx context.Context
}

func (c stalledClient) Context() context.Context { return c.ctx }

func (c stalledClient) Send(*adminv1.BackupChunk) error {
	<-c.ctx.Done()
	return c.ctx.Err()
}

func TestSaveBackupStalls(t *testing.T) {
	s := New(Config{Self: servertest.NewMember(t).Self})
	s.backupStall = 50 * time.Millisecond
	var ended error
	s.cfg.Backup = func(_ context.Context, w io.Writer) error {
		for ended == nil {
			_, ended = w.Write(make([]byte, backupChunk))
		}
		return ended
	}
	if err := s.SaveBackup(nil, stalledClient{ctx: t.Context()}); !errors.Is(err, ErrStalled) ||
		!errors.Is(ended, ErrStalled) {
		t.Errorf("the call ended with %v, and the backup with %v", err, ended)
	}
}
