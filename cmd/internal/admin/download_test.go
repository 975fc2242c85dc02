package admin

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/change/manifest"
)

// slowAnswer is a connection with one stream, which pauses before each of its empty messages.
type slowAnswer struct {
	grpc.ClientConnInterface
	grpc.ClientStream
	ctx   context.Context
	pause time.Duration
	left  int
}

func (s *slowAnswer) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	s.ctx = ctx
	return s, nil
}

func (*slowAnswer) SendMsg(any) error { return nil }
func (*slowAnswer) CloseSend() error  { return nil }

func (s *slowAnswer) RecvMsg(any) error {
	if s.left == 0 {
		return io.EOF
	}
	s.left--
	retry.Sleep(s.ctx, s.pause)
	return s.ctx.Err()
}

func TestDownloadMayBeSlowButNotSilent(t *testing.T) {
	observedMember(t, "a", "", func(string, proto.Message) {})
	for pause, want := range map[time.Duration]error{10 * time.Second: nil, time.Minute: identity.ErrUnavailable} {
		synctest.Test(t, func(t *testing.T) {
			a, cmd := &admin{timeout: 15 * time.Second}, &cobra.Command{}
			cmd.SetContext(t.Context())
			err := a.download(cmd, func(ctx context.Context, _ *grpc.ClientConn) error {
				_, err := manifest.Export(ctx, &slowAnswer{pause: pause, left: 10}, "")
				return err
			})
			if !errors.Is(err, want) {
				t.Errorf("with pauses of %v: %v, want %v", pause, err, want)
			}
			_, err = a.listMesh(t.Context(), &slowAnswer{pause: pause, left: 10}, nil)
			if (err == nil) != (want == nil) {
				t.Errorf("listing the mesh with pauses of %v: %v, want %v", pause, err, want)
			}
		})
	}
}
