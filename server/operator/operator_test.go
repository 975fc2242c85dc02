package operator

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/clock"
	"countersign.io/countersign/server/servertest"
)

// rotor is the service on a member whose clock stands still.
type rotor struct {
	*servertest.Member
	srv *Service
}

// noObjections stands in for packages access and partners.
type noObjections struct {
	Access
	Partners
}

func (noObjections) CheckAdminSelectors(_, _ *identity.Entry) error { return nil }
func (noObjections) EntryWarnings(*identity.Entry) []string         { return nil }

func newRotor(t *testing.T) *rotor {
	m := servertest.NewMember(t).WithAuthorities()
	return &rotor{m, New(Config{
		Self: m.Self, State: m.State, Cluster: m.Cluster.View(), CA: m.CA, Access: noObjections{}, Partners: noObjections{},
		Clock: clock.New(clock.Config{Self: m.Self, State: m.State, Cluster: m.Cluster.View(), Source: clock.Source{Uptime: m.Uptime}}),
	})}
}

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
	s := newRotor(t).srv
	s.backupStall = 50 * time.Millisecond
	var ended error
	s.cfg.Backup = func(_ context.Context, w io.Writer) error {
		for ended == nil {
			_, ended = w.Write(make([]byte, backupChunk))
		}
		return ended
	}
	if err := s.SaveBackup(nil, stalledClient{ctx: t.Context()}); !errors.Is(err, ErrStalled) || !errors.Is(ended, ErrStalled) {
		t.Errorf("the call ended with %v, and the backup with %v", err, ended)
	}
}
