package secrets

import (
	"context"
	"errors"
	"io"
	"math"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/internal/trace"
)

const (
	// busyWithin is how soon a read must follow another to use a stream. For a lone read, a call costs less.
	busyWithin = time.Second
	// maxKept bounds the streams that wait for a read. It is the number of calls that a Store makes at once.
	maxKept = 32
)

// Reader calls ReadSecret. While reads follow each other closely, it sends them on kept streams, one at a time on each,
// which costs the member less. The zero value is ready. Its streams end with their connection, or when the member finds
// them idle.
type Reader struct {
	mu    sync.Mutex
	conn  grpc.ClientConnInterface // of the last read; the rest is about this one
	last  time.Time
	older bool // the member does not know ReadSecrets
	kept  []*readStream
}

type readStream struct {
	secretv1.Broker_ReadSecretsClient // nil before the first read

	ctx context.Context
	end context.CancelFunc
}

// errNotBegun says that a stream ended before the member began the read.
var errNotBegun = errors.New("the stream has ended")

// Read returns what a call of ReadSecret returns.
func (r *Reader) Read(ctx context.Context, conn grpc.ClientConnInterface,
	req *secretv1.ReadSecretRequest) (*secretv1.ReadSecretResponse, error) {
	if s := r.take(ctx, conn); s != nil {
		resp, err := s.read(ctx, conn, req)
		older := status.Code(err) == codes.Unimplemented
		r.giveBack(conn, s, older)
		if !older && err != errNotBegun {
			return resp, err
		}
	}
	return secretv1.NewBrokerClient(conn).ReadSecret(ctx, req)
}

// take returns a stream for one read, or nil if the read is to be a call.
func (r *Reader) take(ctx context.Context, conn grpc.ClientConnInterface) *readStream {
	r.mu.Lock()
	defer r.mu.Unlock()
	busy := conn == r.conn && time.Since(r.last) < busyWithin
	r.conn, r.last = conn, time.Now()
	if !busy {
		for _, s := range r.kept {
			s.end()
		}
		r.kept, r.older = nil, false
	}
	if !busy || r.older || trace.Of(ctx) != nil || ctx.Err() != nil { // a trace travels in a call's metadata
		return nil
	}
	if n := len(r.kept) - 1; n >= 0 {
		s := r.kept[n]
		r.kept[n], r.kept = nil, r.kept[:n]
		return s
	}
	s := &readStream{}
	s.ctx, s.end = context.WithCancel(context.Background())
	return s
}

func (r *Reader) giveBack(conn grpc.ClientConnInterface, s *readStream, older bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if conn == r.conn && older {
		r.older = true
	}
	if conn == r.conn && s.ctx.Err() == nil && len(r.kept) < maxKept {
		r.kept = append(r.kept, s)
	} else {
		s.end()
	}
}

// read ends the stream unless the read was answered, because a late answer would be taken for that of the next read.
func (s *readStream) read(ctx context.Context, conn grpc.ClientConnInterface,
	req *secretv1.ReadSecretRequest) (*secretv1.ReadSecretResponse, error) {
	m := &secretv1.ReadSecretsRequest{Read: req}
	if end, ok := ctx.Deadline(); ok {
		m.TimeoutMs = uint32(min(max(time.Until(end).Milliseconds()+1, 1), math.MaxUint32))
	}
	stop := context.AfterFunc(ctx, s.end)
	resp, err := s.exchange(conn, m)
	if !stop() || err != nil {
		s.end()
	}
	if err != nil && ctx.Err() != nil {
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	return resp, err
}

func (s *readStream) exchange(conn grpc.ClientConnInterface,
	m *secretv1.ReadSecretsRequest) (_ *secretv1.ReadSecretResponse, err error) {
	fresh := s.Broker_ReadSecretsClient == nil
	if fresh {
		if s.Broker_ReadSecretsClient, err = secretv1.NewBrokerClient(conn).ReadSecrets(s.ctx); err != nil {
			return nil, err
		}
	}
	// io.EOF: the stream has ended. Recv tells why, which concerns this read only if the stream was opened for it.
	if err := s.Send(m); err == io.EOF && !fresh {
		return nil, errNotBegun
	} else if err != nil && err != io.EOF {
		return nil, err
	}
	answer, err := s.Recv()
	switch {
	case err == io.EOF:
		return nil, errNotBegun
	case err != nil:
		return nil, err
	case answer.Read == nil:
		return nil, errAnswer
	}
	return answer.Read, nil
}
