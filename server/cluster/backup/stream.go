package backup

import (
	"crypto/aes"
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"countersign.io/countersign/internal/text/prose"
)

const (
	chunkBytes = 16 << 10
	tagBytes   = 16
	nonceBytes = 12

	maxSealedChunk = nonceBytes + chunkBytes + tagBytes
)

// chunkOverhead is the number of bytes that sealing adds to a chunk in the file.
func chunkOverhead(format int) int {
	if format == formatFIPS {
		return nonceBytes + tagBytes
	}
	return tagBytes
}

// sealer encrypts a chunk in place. at is the chunk's position.
type sealer func(chunk, at []byte) []byte

func newSealer(format int, key, ad []byte) (sealer, error) {
	if format == formatFIPS {
		aead, err := newAEAD(key, cipher.NewGCMWithRandomNonce)
		return func(chunk, at []byte) []byte { return aead.Seal(chunk[:0], nil, chunk, slices.Concat(ad, at)) }, err
	}
	aead, err := newAEAD(key, cipher.NewGCM)
	return func(chunk, at []byte) []byte { return aead.Seal(chunk[:0], at, chunk, ad) }, err
}

func newAEAD(key []byte, newGCM func(cipher.Block) (cipher.AEAD, error)) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("preparing AES: %w", err)
	}
	aead, err := newGCM(block)
	if err != nil {
		return nil, fmt.Errorf("preparing GCM: %w", err)
	}
	return aead, nil
}

// position encodes the chunk's number and whether it is the last.
func position(number uint64, last bool) []byte {
	n := make([]byte, nonceBytes)
	binary.BigEndian.PutUint64(n[3:], number)
	if last {
		n[11] = 1
	}
	return n
}

// writer seals what is written to it.
type writer struct {
	w      io.Writer
	seal   sealer
	buf    []byte // the current chunk, with capacity for nonce and tag
	number uint64
	left   int64 // bytes that the header promises and that are still to come
	err    error // the first error; sticky
}

var errLength = errors.New("the backup is unusable, because the length of its data does not match the size in its " +
	"header")

func (w *writer) Write(p []byte) (int, error) {
	if w.err == nil && int64(len(p)) > w.left {
		w.err = errLength
	}
	n := 0
	for w.err == nil && n < len(p) {
		// A full chunk is flushed only when more data follows, because the last chunk is sealed differently.
		if len(w.buf) == chunkBytes {
			w.flush(false)
			continue
		}
		k := min(chunkBytes-len(w.buf), len(p)-n)
		w.buf = append(w.buf, p[n:n+k]...)
		n += k
		w.left -= int64(k)
	}
	return n, w.err
}

func (w *writer) flush(last bool) {
	sealed := w.seal(w.buf, position(w.number, last))
	_, w.err = w.w.Write(sealed)
	w.number++
	w.buf = w.buf[:0]
}

// close seals the last chunk. A payload that is too short is an error, and the file then lacks its last chunk.
func (w *writer) close() error {
	if w.err == nil && w.left != 0 {
		w.err = errLength
	}
	if w.err == nil {
		w.flush(true)
	}
	return w.err
}

func (w *writer) clear() { clear(w.buf[:cap(w.buf)]) }

// reader opens the chunks. It gives no byte of a chunk before that chunk is authenticated.
type reader struct {
	in     *countingReader
	format int
	aead   cipher.AEAD // expects the nonce in front of the ciphertext
	ad     []byte
	size   int64  // of the whole file
	buf    []byte // of one chunk
	plain  []byte // the decrypted part of buf that is not yet returned
	number uint64
	err    error // the first error; sticky; io.EOF after the last chunk
}

// Read implements io.Reader. io.EOF means that the file was whole.
func (r *reader) Read(p []byte) (int, error) {
	for len(r.plain) == 0 && r.err == nil {
		r.err = r.next()
	}
	if len(r.plain) == 0 {
		return 0, r.err
	}
	n := copy(p, r.plain)
	clear(r.plain[:n]) // the keyring is in the first chunk
	r.plain = r.plain[n:]
	return n, nil
}

// next decrypts one chunk. Its length follows from the size in the authenticated header.
func (r *reader) next() error {
	from := r.in.n
	if from == r.size {
		return r.end()
	}
	n := min(int64(chunkBytes+chunkOverhead(r.format)), r.size-from)
	at := position(r.number, from+n == r.size)
	ad, start := r.ad, 0
	if r.format == formatFIPS {
		ad = slices.Concat(ad, at)
	} else {
		start = copy(r.buf, at) // the position is the nonce, which the file does not store
	}
	sealed := r.buf[:start+int(n)]
	got, err := io.ReadFull(r.in, sealed[start:])
	switch {
	case errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF):
		return &DamageError{
			From: from + int64(got), To: from + int64(got),
			Reason: fmt.Sprintf("the file is truncated by %s", prose.Count(r.size-from-int64(got), "byte", "bytes")),
		}
	case err != nil:
		return fmt.Errorf("reading the backup at byte %d: %w", r.in.n, err)
	}
	plain, err := r.aead.Open(sealed[:0], nil, sealed, ad)
	if err != nil {
		return &DamageError{From: from, To: from + n, Reason: "these bytes were changed after the backup was written"}
	}
	r.number++
	r.plain = plain
	return nil
}

func (r *reader) end() error {
	var b [1]byte
	switch _, err := io.ReadFull(r.in, b[:]); {
	case errors.Is(err, io.EOF):
		return io.EOF
	case err != nil:
		return fmt.Errorf("reading the backup at byte %d: %w", r.in.n, err)
	}
	return &DamageError{From: r.size, To: r.size, Reason: "the file has extra data after the end of the backup"}
}
