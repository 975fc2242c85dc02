package proxy

import "sync"

// A socket reads with the smallest of readSizes that its last read would not have filled. Each buffer has room for such
// a read and its TLS overhead. The largest also has room for the rest of a record from the read before.
var (
	readSizes   = [...]int{4<<10 - 64, 32<<10 - 64, maxRead}
	bufferSizes = [len(readSizes)]int{4 << 10, 32 << 10, maxRead + 24<<10}
)

const maxRead = 128 << 10

// buffers lends memory for as long as data is on its way. An idle connection holds none.
type buffers struct{ pools [len(bufferSizes)]sync.Pool }

type buffer struct {
	data []byte // the part of room that is in use
	room []byte
	pool *sync.Pool
}

// get returns an empty buffer with room for size bytes, or the largest.
func (bs *buffers) get(size int) *buffer {
	class := 0
	for class < len(bufferSizes)-1 && bufferSizes[class] < size {
		class++
	}
	b, ok := bs.pools[class].Get().(*buffer)
	if !ok {
		b = &buffer{room: make([]byte, bufferSizes[class]), pool: &bs.pools[class]}
	}
	b.data = b.room[:0]
	return b
}

func (b *buffer) release() { b.pool.Put(b) }
