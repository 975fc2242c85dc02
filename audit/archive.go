package audit

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sort"

	"github.com/klauspost/compress/zstd"
)

// An archive is a compressed file of the log. It is a standard Zstandard stream (RFC 8878), so zstdcat prints the exact
// bytes of the plain file. Each block of whole lines is a frame of its own, and a skippable frame at the end holds the
// index:
//
//	frame of each block
//	indexMagic, the length of all that follows
//	summary of each block
//	for each block: the lengths of its frame, of its text and of its summary
//	the number of blocks, archiveVersion, archiveMagic
//
// All numbers are 32 bits, little-endian. The first block is only the first line, because searches by time read the
// first record of every file.
type archive struct {
	file    io.ReaderAt
	blocks  []archiveBlock
	decoder *zstd.Decoder

	unpacked    *archiveBlock // the block that text holds, or nil
	frame, text []byte
}

// archiveBlock says where a block is: text in the plain file, frame and summary in the archive.
type archiveBlock struct{ text, frame, summary extent }

// extent is a range of bytes, without the one at to.
type extent struct{ from, to int64 }

func (e extent) size() int64 { return e.to - e.from }

const (
	archiveVersion = 1
	indexMagic     = 0x184d2a5c // one of those that RFC 8878 reserves for skippable frames
	archiveMagic   = 0x58445541 // "AUDX"
	frameMagic     = "\x28\xb5\x2f\xfd"

	// maxBlockText and maxBlocks bound the memory that reading an archive takes, whatever it claims.
	maxBlockText  = 256 << 10
	maxBlockFrame = maxBlockText + 1<<10
	maxBlocks     = 8192
	// maxArchived is the size of the largest file whose records are sure to fit maxBlocks: about 1.5 GiB.
	maxArchived = (maxBlocks - 1) * (maxBlockText - MaxLine)
)

type indexHeader struct{ Magic, Length uint32 }
type indexEntry struct{ Frame, Text, Summary uint32 }
type indexFooter struct{ Blocks, Version, Magic uint32 }

// damageError says what is wrong with an archive's content, as opposed to an error of the disk.
type damageError string

func (e damageError) Error() string { return string(e) }

func isDamage(err error) bool {
	_, is := errors.AsType[damageError](err)
	return is
}

// writeArchive compresses the first size bytes of plain. It calls write once for each block, and once for the index.
func writeArchive(plain io.ReaderAt, size int64, write func([]byte) error) error {
	// Much of a record is random digits, so the fastest level also makes the smallest files: 183 bytes for a pod's
	// renewal, and 188 to 192 at the next two levels.
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(maxBlockText))
	if err != nil {
		return err
	}
	var entries []indexEntry
	var summaries, frame []byte
	buf := make([]byte, maxBlockText)
	for at := int64(0); at < size; {
		text := buf[:min(maxBlockText, size-at)]
		if _, err := plain.ReadAt(text, at); err != nil {
			return err
		}
		end := bytes.LastIndexByte(text, '\n')
		if at == 0 {
			end = bytes.IndexByte(text, '\n')
		}
		if end >= 0 { // otherwise the file is damaged here, and the archive keeps it so
			text = text[:end+1]
		}
		frame = encoder.EncodeAll(text, frame[:0])
		if err := write(frame); err != nil {
			return err
		}
		s := summarize(text)
		summaries, at = append(summaries, s...), at+int64(len(text))
		entries = append(entries, indexEntry{uint32(len(frame)), uint32(len(text)), uint32(len(s))})
	}
	footer := indexFooter{uint32(len(entries)), archiveVersion, archiveMagic}
	header := indexHeader{indexMagic, uint32(len(summaries) + binary.Size(entries) + binary.Size(footer))}
	var index []byte
	for _, part := range []any{header, summaries, entries, footer} {
		if index, err = binary.Append(index, binary.LittleEndian, part); err != nil {
			return err
		}
	}
	return write(index)
}

// openArchive reads the index. Every byte of the file must belong to a block or to the index, so that nothing can hide
// from this reader and still be shown by zstdcat.
func openArchive(file io.ReaderAt, size int64) (*archive, error) {
	const noIndex = damageError("the compressed audit file has no index at its end, so it was truncated or " +
		"compressed by another program")
	const badIndex = damageError("the file's index is damaged")
	read := func(at int64, into any) error {
		if at < 0 {
			return noIndex
		}
		return binary.Read(io.NewSectionReader(file, at, size-at), binary.LittleEndian, into)
	}
	var footer indexFooter
	footerAt := size - int64(binary.Size(footer))
	switch err := read(footerAt, &footer); {
	case err != nil:
		return nil, err
	case footer.Magic != archiveMagic:
		return nil, noIndex
	case footer.Version != archiveVersion:
		return nil, damageError(fmt.Sprintf("the file's index has format %d, but this release only reads format %d",
			footer.Version, archiveVersion))
	case footer.Blocks > maxBlocks:
		return nil, badIndex
	}
	entries := make([]indexEntry, footer.Blocks)
	entriesAt := footerAt - int64(binary.Size(entries))
	if err := read(entriesAt, entries); err != nil {
		return nil, err
	}
	var header indexHeader
	var headerAt int64
	for _, e := range entries {
		headerAt += int64(e.Frame)
	}
	summariesAt := headerAt + int64(binary.Size(header))
	a, b := &archive{file: file}, archiveBlock{summary: extent{to: summariesAt}}
	next := func(before extent, size uint32) extent { return extent{before.to, before.to + int64(size)} }
	for _, e := range entries {
		if e.Text == 0 || e.Text > maxBlockText || e.Frame == 0 || e.Frame > maxBlockFrame ||
			e.Summary < minSummary || e.Summary > maxSummary {
			return nil, badIndex
		}
		b = archiveBlock{next(b.text, e.Text), next(b.frame, e.Frame), next(b.summary, e.Summary)}
		a.blocks = append(a.blocks, b)
	}
	if b.summary.to != entriesAt {
		return nil, badIndex
	}
	if err := read(headerAt, &header); err != nil {
		return nil, err
	}
	if header.Magic != indexMagic || int64(header.Length) != size-summariesAt {
		return nil, badIndex
	}
	// With a concurrency of 1 the decoder starts no goroutine, and need not be closed.
	var err error
	a.decoder, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxBlockText))
	return a, err
}

// size returns the size of the plain file.
func (a *archive) size() int64 {
	if len(a.blocks) == 0 {
		return 0
	}
	return a.blocks[len(a.blocks)-1].text.to
}

// blockAt returns the index of the block that holds an offset of the plain file, or the number of blocks.
func (a *archive) blockAt(offset int64) int {
	return sort.Search(len(a.blocks), func(i int) bool { return a.blocks[i].text.to > offset })
}

// unpack returns a block's text, which is valid until the next call.
func (a *archive) unpack(b *archiveBlock) ([]byte, error) {
	if a.unpacked == b {
		return a.text, nil
	}
	a.unpacked, a.frame = nil, append(a.frame[:0], make([]byte, b.frame.size())...)
	if _, err := a.file.ReadAt(a.frame, b.frame.from); err != nil {
		return nil, err
	}
	text, err := a.decoder.DecodeAll(a.frame, a.text[:0])
	switch {
	case errors.Is(err, zstd.ErrDecoderSizeExceeded), errors.Is(err, zstd.ErrWindowSizeExceeded):
		err = fmt.Errorf("the compressed audit file is corrupt (a block exceeds the limit of %d bytes)", maxBlockText)
	case err != nil:
	case int64(len(text)) != b.text.size():
		err = fmt.Errorf("the compressed audit file is corrupt (a block has %d bytes, but the file's index says %d)",
			len(text), b.text.size())
	case text[len(text)-1] != '\n' && b.text.to != a.size() &&
		(len(text) < maxBlockText || bytes.IndexByte(text, '\n') >= 0):
		err = errors.New("the decompressed audit data ends in the middle of a " +
			"line") // writeArchive cuts only a line that fills a block
	}
	if err != nil {
		return nil, damageError(fmt.Sprintf("the block at byte %d is damaged: %v", b.frame.from, err))
	}
	a.unpacked, a.text = b, text
	return text, nil
}

// ReadAt reads the plain file.
func (a *archive) ReadAt(p []byte, offset int64) (n int, err error) {
	for i := a.blockAt(offset); n < len(p); i++ {
		if i == len(a.blocks) {
			return n, io.EOF
		}
		text, err := a.unpack(&a.blocks[i])
		if err != nil {
			return n, err
		}
		n += copy(p[n:], text[offset+int64(n)-a.blocks[i].text.from:])
	}
	return n, nil
}

// summaryOf reads a block's stored summary into buf, which has maxSummary bytes.
func (a *archive) summaryOf(b *archiveBlock, buf []byte) (summary, error) {
	buf = buf[:b.summary.size()]
	_, err := a.file.ReadAt(buf, b.summary.from)
	return buf, err
}

// errMisindexed means that a block's records are intact, and its summary is not theirs.
const errMisindexed = damageError("the audit file's index does not match its records, so a search by SPIFFE ID may " +
	"miss records. Keep a copy of the file as evidence. To rebuild the index, see " +
	"docs/reference/audit-log.md#the-index-of-a-compressed-file")

// checkSummary compares the block that holds an offset with its summary.
func (a *archive) checkSummary(offset int64) error {
	b := &a.blocks[a.blockAt(offset)]
	text, err := a.unpack(b)
	if err != nil {
		return err
	}
	stored, err := a.summaryOf(b, make([]byte, maxSummary))
	if err == nil && !bytes.Equal(stored, summarize(text)) {
		return errMisindexed
	}
	return err
}
