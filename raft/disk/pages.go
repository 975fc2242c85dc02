package disk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"io/fs"
	"os"
	"slices"

	bolt "go.etcd.io/bbolt"
)

// The records' checksums do not cover the pages that lead to them. checkTree has bbolt check those. But Tx.Check
// trusts the layout of each page, so checkLayout runs first and covers what bbolt 1.5 cannot (see TestPageDamage):
//
//   - An offset or a page number outside the file faults in Check's own goroutine, which ends the process.
//   - A cycle of pages, or a huge overflow count, keeps Check running until it is out of memory.
//   - With a damaged meta page bbolt silently uses the older one, and loses the last write or vote.
//   - A count of entries that is too low hides records, and Check passes.
//   - Check accepts a meta page on the list of free pages, where a later write could claim it.

// checkTree has bbolt check that the keys are in order and that every page is either reachable or free. It also
// checks the buckets' names, because an empty bucket would be created in place of a misnamed one.
func checkTree(tx *bolt.Tx) error {
	var first error
	for err := range tx.Check() { // read to the end: the check's goroutine uses tx until then
		if first == nil {
			first = fmt.Errorf("the page tree is inconsistent: %w: %w", err, ErrCorrupt)
		}
	}
	if first != nil {
		return first
	}
	var names []string
	c := tx.Cursor()
	for name, _ := c.First(); name != nil; name, _ = c.Next() {
		names = append(names, string(name))
	}
	want := []string{string(bucketLog()), string(bucketMeta()), string(bucketStable())}
	if len(names) > 0 && !slices.Equal(names, want) {
		return fmt.Errorf("the Raft database has the buckets %q instead of %q: %w", names, want, ErrCorrupt)
	}
	return nil
}

const (
	pageHeader   = 16 // id 8, flags 2, count 2, overflow 4
	pageElement  = 16 // leaf: flags 4, pos 4, ksize 4, vsize 4; branch: pos 4, ksize 4, child 8
	bucketHeader = 16 // root 8, sequence 8
	// magic 4, version 4, page size 4, flags 4, root 8, sequence 8, free list 8, end 8, txid 8, checksum 8
	metaSize = 64

	pageBranch   = 0x01
	pageLeaf     = 0x02
	pageMeta     = 0x04
	pageFreelist = 0x10

	boltMagic   = 0xED0CDAED
	boltVersion = 2
)

// pages is a walk over a bbolt file that nobody has open.
type pages struct {
	r    io.ReaderAt
	size uint64 // of a page
	end  uint64 // one more than the last page
	used []bool // pages that were reached
}

// checkLayout checks that bbolt can safely read the file at path. It accepts an absent or empty file.
func checkLayout(path string) error {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil || info.Size() == 0 {
		return err
	}
	p := &pages{r: f}
	if err := p.walk(uint64(info.Size())); err != nil {
		return fmt.Errorf("%w: %w", err, ErrCorrupt)
	}
	return nil
}

// bad says what is wrong with a page.
func bad(page uint64, format string, args ...any) error {
	return fmt.Errorf("page %d: %s", page, fmt.Sprintf(format, args...))
}

type metaPage struct{ pageSize, root, freelist, end, txid uint64 }

func (p *pages) walk(fileSize uint64) error {
	m, err := p.metas(fileSize)
	if err != nil {
		return err
	}
	if m.end > fileSize/p.size {
		return fmt.Errorf("the Raft database is truncated (%d bytes, expected at least %d)", fileSize, m.end*p.size)
	}
	p.end, p.used = m.end, make([]bool, m.end)
	p.used[0], p.used[1] = true, true
	if err := p.checkSubtree(m.root, true); err != nil {
		return err
	}
	return p.checkFreelist(m.freelist)
}

// metas reads both meta pages and returns the newer.
func (p *pages) metas(fileSize uint64) (metaPage, error) {
	first, err := p.meta(0, 0)
	if err != nil {
		return metaPage{}, err
	}
	if p.size = first.pageSize; p.size < 512 || p.size > 1<<16 || p.size&(p.size-1) != 0 || fileSize < 4*p.size {
		return metaPage{}, bad(0, "the Raft database is corrupt or truncated (page size of %d bytes, file size of %d "+
			"bytes)", p.size, fileSize)
	}
	second, err := p.meta(1, p.size)
	if err != nil {
		return metaPage{}, err
	}
	older, newer := first, second
	if older.txid > newer.txid {
		older, newer = newer, older
	}
	if second.pageSize != p.size || newer.txid != older.txid+1 || first.txid%2 != 0 {
		return metaPage{}, bad(1, "the Raft database's meta pages have inconsistent transaction IDs %d and %d",
			first.txid, second.txid)
	}
	if newer.end < 4 {
		return metaPage{}, bad(newer.txid%2, "the file has too few pages (%d)", newer.end)
	}
	return newer, nil
}

// meta reads a meta page. It fits into one sector of the disk, which is written whole or not at all: so also after
// a crash both must be right.
func (p *pages) meta(id, at uint64) (metaPage, error) {
	b := make([]byte, pageHeader+metaSize)
	if _, err := p.r.ReadAt(b, int64(at)); err != nil {
		return metaPage{}, bad(id, "cannot read the page: %v", err)
	}
	u32, u64 := binary.NativeEndian.Uint32, binary.NativeEndian.Uint64
	if u64(b) != id || binary.NativeEndian.Uint16(b[8:]) != pageMeta {
		return metaPage{}, bad(id, "the Raft database has a corrupt header (wrong page number or type)")
	}
	b = b[pageHeader:]
	h := fnv.New64a()
	h.Write(b[:metaSize-8])
	if u32(b) != boltMagic || u32(b[4:]) != boltVersion || h.Sum64() != u64(b[metaSize-8:]) {
		return metaPage{}, bad(id, "the checksum of the Raft database's meta page does not match")
	}
	return metaPage{
		pageSize: uint64(u32(b[8:])), root: u64(b[16:]), freelist: u64(b[32:]), end: u64(b[40:]), txid: u64(b[48:]),
	}, nil
}

// readPage reads a page with its overflow. It refuses to read a page twice, which rules out cycles.
func (p *pages) readPage(id uint64) ([]byte, error) {
	if id < 2 || id >= p.end {
		return nil, bad(id, "the Raft database has a corrupt page number (outside the valid range of 2 to %d)", p.end-1)
	}
	var h [pageHeader]byte
	if _, err := p.r.ReadAt(h[:], int64(id*p.size)); err != nil {
		return nil, bad(id, "cannot read the page: %v", err)
	}
	if got := binary.NativeEndian.Uint64(h[:]); got != id {
		return nil, bad(id, "the Raft database is corrupt (a page header has the wrong page number %d)", got)
	}
	n := uint64(binary.NativeEndian.Uint32(h[12:])) + 1
	if n > p.end-id {
		return nil, bad(id, "data in the Raft database spans %d pages, and extends past the end of the file", n)
	}
	for i := id; i < id+n; i++ {
		if p.used[i] {
			return nil, bad(i, "the page is referenced twice")
		}
		p.used[i] = true
	}
	b := make([]byte, n*p.size)
	if _, err := p.r.ReadAt(b, int64(id*p.size)); err != nil {
		return nil, bad(id, "cannot read the page: %v", err)
	}
	return b, nil
}

func (p *pages) checkFreelist(id uint64) error {
	b, err := p.readPage(id)
	if err != nil {
		return err
	}
	if flags := binary.NativeEndian.Uint16(b[8:]); flags != pageFreelist {
		return bad(id, "the Raft database has a corrupt list of free pages (page type %#x)", flags)
	}
	n, b := uint64(binary.NativeEndian.Uint16(b[10:])), b[pageHeader:]
	if n == 0xFFFF {
		n, b = binary.NativeEndian.Uint64(b), b[8:]
	}
	if n > uint64(len(b)/8) {
		return bad(id, "the Raft database has a corrupt list of free pages (%d items, more than it has room for)", n)
	}
	for i := range n {
		free := binary.NativeEndian.Uint64(b[8*i:])
		if free >= p.end || p.used[free] {
			return bad(free, "the Raft database is corrupt (a page is listed as free, but is in use or outside the "+
				"file)")
		}
		p.used[free] = true
	}
	return nil
}

// checkSubtree checks a page and the pages below it. The leaves of the top tree hold buckets; all others hold records.
func (p *pages) checkSubtree(id uint64, top bool) error {
	b, err := p.readPage(id)
	if err != nil {
		return err
	}
	end, err := p.checkElements(id, b, top)
	if err == nil && end == pageHeader && !top { // bbolt stores an empty bucket inline
		return bad(id, "the page has no entries")
	}
	return err
}

// checkElements checks a leaf or branch page and returns where its data ends. Keys and values must follow the elements
// without a gap, so a changed count, offset or length shows.
func (p *pages) checkElements(id uint64, b []byte, top bool) (end uint64, err error) {
	u32 := func(at uint64) uint64 { return uint64(binary.NativeEndian.Uint32(b[at:])) }
	flags, n := binary.NativeEndian.Uint16(b[8:]), uint64(binary.NativeEndian.Uint16(b[10:]))
	if flags != pageLeaf && flags != pageBranch {
		return 0, bad(id, "the Raft database has a corrupt data page (page type %#x)", flags)
	}
	if end = pageHeader + n*pageElement; end > uint64(len(b)) || flags == pageBranch && n == 0 {
		return 0, bad(id, "invalid number of entries (%d)", n)
	}
	for i := uint64(0); i < n && err == nil; i++ {
		e := pageHeader + i*pageElement
		pos, ksize, vsize := u32(e), u32(e+4), uint64(0)
		if flags == pageLeaf {
			pos, ksize, vsize = u32(e+4), u32(e+8), u32(e+12)
		}
		if e+pos != end || ksize == 0 || end+ksize+vsize > uint64(len(b)) {
			return 0, bad(id, "the Raft database has a corrupt data page (item %d of %d has an invalid offset or size)",
				i, n)
		}
		key, value := b[end:][:ksize], b[end+ksize:][:vsize]
		end += ksize + vsize
		switch {
		case flags == pageBranch:
			err = p.checkSubtree(binary.NativeEndian.Uint64(b[e+8:]), top)
		case top && (u32(e) != 1 || vsize < bucketHeader):
			err = bad(id, "%q is not a bucket", key)
		case top:
			err = p.checkBucket(id, value)
		case u32(e) != 0:
			err = bad(id, "entry %x has unexpected flags %#x", key, u32(e))
		}
	}
	return end, err
}

// checkBucket checks a bucket's value: the number of its root page, or 0 followed by an inline leaf.
func (p *pages) checkBucket(id uint64, value []byte) error {
	root, inline := binary.NativeEndian.Uint64(value), value[bucketHeader:]
	if root != 0 && len(inline) == 0 {
		return p.checkSubtree(root, false)
	}
	if root != 0 || len(inline) < pageHeader || binary.NativeEndian.Uint16(inline[8:]) != pageLeaf {
		return bad(id, "invalid bucket of %d bytes", len(value))
	}
	end, err := p.checkElements(id, inline, false)
	if err == nil && end != uint64(len(inline)) {
		return bad(id, "the Raft database has a corrupt table (%d bytes, but its entries take %d)",
			len(inline), end)
	}
	return err
}
