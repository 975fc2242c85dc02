package cli

import (
	"bytes"
	"testing"
)

func TestMessageBuffersFitTheirMessage(t *testing.T) {
	pool := newMessageBuffers()
	for _, size := range []int{
		32 << 10, 32<<10 + 1, 50_000, 64<<10 + 1, 200_000, 512 << 10, 512<<10 + 1, 1 << 20, 3 << 20,
	} {
		for range 2 { // the second buffer may be the first again
			buf := pool.Get(size)
			if len(*buf) != size || cap(*buf) >= 2*size {
				t.Errorf("a message of %d bytes gets %d, with room for %d", size, len(*buf), cap(*buf))
			}
			if bytes.Count(*buf, []byte{0}) != len(*buf) {
				t.Errorf("a buffer of %d bytes holds an earlier message", size)
			}
			copy(*buf, "secret")
			pool.Put(buf)
		}
	}
}
