package peers

import (
	"context"

	"google.golang.org/grpc"
)

// LocalStream returns a stream with which a handler is called in this process. It has only Context and Send.
func LocalStream[Part any](ctx context.Context, send func(*Part) error) grpc.ServerStreamingServer[Part] {
	return localStream[Part]{ctx: ctx, send: send}
}

type localStream[Part any] struct {
	grpc.ServerStream
	ctx  context.Context
	send func(*Part) error
}

func (s localStream[Part]) Context() context.Context { return s.ctx }
func (s localStream[Part]) Send(part *Part) error    { return s.send(part) }

// Batch divides an answer into parts that fit into a message. A part is full once the sizes of its items add up to the
// limit, so a message must have room for one more item than that.
type Batch[Part any] struct {
	Part *Part // the one that is being filled

	send        func(*Part) error
	size, limit int
	err         error
}

// NewBatch begins with an empty part. The handler chooses the unit of the limit, such as bytes or items.
func NewBatch[Part any](send func(*Part) error, limit int) *Batch[Part] {
	return &Batch[Part]{Part: new(Part), send: send, limit: limit}
}

// MakeRoom precedes each item that is added to Part. It sends Part first if that is full.
func (b *Batch[Part]) MakeRoom(size int) {
	if b.size >= b.limit {
		b.err = b.Flush()
	}
	b.size += size
}

// Flush sends Part, even if it is empty, and begins another. After an error it sends nothing, and returns that error.
func (b *Batch[Part]) Flush() error {
	if b.err == nil {
		b.err = b.send(b.Part)
	}
	b.Part, b.size = new(Part), 0
	return b.err
}
