package cli

import "google.golang.org/grpc/mem"

// messageBuffers adds sizes to gRPC's pool of buffers, which has none between 32 KiB and 1 MiB. A batch of SVIDs lies
// in that gap, so each request and each answer would take a whole MiB and clear it.
type messageBuffers struct{ standard, medium mem.BufferPool }

func newMessageBuffers() messageBuffers {
	return messageBuffers{
		standard: mem.DefaultBufferPool(),
		medium:   mem.NewTieredBufferPool(64<<10, 128<<10, 256<<10, 512<<10),
	}
}

func (b messageBuffers) poolFor(size int) mem.BufferPool {
	if size > 32<<10 && size <= 512<<10 {
		return b.medium
	}
	return b.standard
}

func (b messageBuffers) Get(length int) *[]byte { return b.poolFor(length).Get(length) }
func (b messageBuffers) Put(buf *[]byte)        { b.poolFor(cap(*buf)).Put(buf) }
