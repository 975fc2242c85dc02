package backupkeys

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

type streamOf struct {
	chunks
	ctx context.Context
}

func (s streamOf) Context() context.Context { return s.ctx }

func TestSaveBackupWithKey(t *testing.T) {
	own, sealKey := strings.Repeat("o", 32), strings.Repeat("s", 32)
	for name, c := range map[string]struct {
		caller rpc.Kind
		key    string
		want   error
	}{
		"the local admin": {rpc.Local, own, nil},
		"a remote admin":  {rpc.Remote, own, identity.ErrDenied},
		"a short key":     {rpc.Local, own[1:], identity.ErrInvalid},
		"the seal key":    {rpc.Local, sealKey, identity.ErrInvalid},
	} {
		var used string
		s := Service{
			IsSealKey: func(_ context.Context, key []byte) bool { return string(key) == sealKey },
			Save: func(_ context.Context, _ io.Writer, key []byte) error {
				used = string(key)
				return nil
			},
			Stream: func(stream chunks, save func(context.Context, io.Writer) error) error {
				return save(stream.Context(), io.Discard)
			},
		}
		stream := streamOf{ctx: rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: c.caller}})}

		err := s.SaveBackupWithKey(&adminv1.SaveBackupWithKeyRequest{Key: []byte(c.key)}, stream)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
		if saved := used == c.key; saved != (c.want == nil) {
			t.Errorf("%s: the backup was saved with the key %q", name, used)
		}
	}
}
