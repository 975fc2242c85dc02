package ca

import (
	"hash/maphash"
	"sync/atomic"

	"golang.org/x/crypto/cryptobyte"
)

// derPart is a part of a certificate. Its encoding must depend on nothing but its value.
type derPart interface {
	comparable
	add(b *cryptobyte.Builder)
}

// derCache is a direct-mapped cache of the encodings of a part that the leaves of a batch share. The key is the whole
// value, so an entry is never stale. It is safe for concurrent use.
type derCache[P derPart] struct {
	seed  maphash.Seed
	slots [64]atomic.Pointer[encodedPart[P]] // enough that concurrent batches seldom share one
}

type encodedPart[P derPart] struct {
	part P
	der  []byte
}

func newDERCache[P derPart]() *derCache[P] { return &derCache[P]{seed: maphash.MakeSeed()} }

// add writes the same bytes as part.add.
func (c *derCache[P]) add(b *cryptobyte.Builder, part P) {
	slot := &c.slots[maphash.Comparable(c.seed, part)%uint64(len(c.slots))]
	cached := slot.Load()
	if cached == nil || cached.part != part {
		own := cryptobyte.NewBuilder(make([]byte, 0, 160))
		part.add(own)
		der, err := own.Bytes()
		if err != nil {
			b.SetError(err)
			return
		}
		cached = &encodedPart[P]{part: part, der: der}
		slot.Store(cached)
	}
	b.AddBytes(cached.der)
}
