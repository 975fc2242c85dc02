package audit

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"hash/fnv"
	"slices"
	"strings"
)

// A summary lets a search for a SPIFFE ID skip a block of a compressed file. It is a Bloom filter of every prefix of
// every ID in the block's text, in whatever field, so making it parses no record. Prefixes are enough for a search by
// substring: a text that begins with "spiffe://" can only occur where an ID begins.
//
// The first byte is 1 if the block has an admin's record about a pattern, and otherwise 0. The filter follows, and then
// the CRC-32 of both. A block has exactly one summary, so audit verify checks a summary by making it again. Any change
// in what summarize returns is therefore a new version of the format.
type summary []byte

const (
	scheme = "spiffe://"
	// A filter has a byte for each prefix, and two bits are set for each: 5 % of absent prefixes seem present, and more
	// once the filter has reached its limit. A search tests all prefixes of its ID, so far fewer blocks pass.
	bitsPerPrefix = 2
	maxFilter     = 4 << 10
	minSummary    = 1 + 1 + crc32.Size
	maxSummary    = 1 + maxFilter + crc32.Size
)

// summarize makes the summary of a block.
func summarize(text []byte) summary {
	var ids [][]byte
	for rest, found := text, true; found; {
		if _, rest, found = bytes.Cut(rest, []byte(scheme)); found {
			ids = append(ids, leadingID(rest))
		}
	}
	slices.SortFunc(ids, bytes.Compare)
	var distinct, hashes []uint64
	var before []byte
	for _, id := range ids {
		shared := 0 // in sorted order, an ID shares no longer prefix with any earlier one than with its neighbour
		for shared < min(len(id), len(before)) && id[shared] == before[shared] {
			shared++
		}
		hashes, before = appendPrefixHashes(hashes[:0], id), id
		distinct = append(distinct, hashes[shared:]...)
	}
	s := make(summary, 1+min(max(len(distinct), 1), maxFilter))
	if namesPattern(text) {
		s[0] = 1
	}
	filter := s[1:]
	for _, h := range distinct {
		for _, bit := range bitsOf(h, len(filter)) {
			filter[bit/8] |= 1 << (bit % 8)
		}
	}
	return binary.LittleEndian.AppendUint32(s, crc32.ChecksumIEEE(s))
}

// leadingID returns the start of text up to the first byte that no SPIFFE ID has after its scheme. A line never holds
// one of these bytes in escaped form.
func leadingID(text []byte) []byte {
	for i, c := range text {
		switch {
		case 'a' <= c && c <= 'z', 'A' <= c && c <= 'Z', '0' <= c && c <= '9', c == '/', c == '.', c == '-', c == '_':
		default:
			return text[:i]
		}
	}
	return text
}

// appendPrefixHashes appends the 64-bit FNV-1a hash of each prefix of id, the shortest first. A collision, even a
// deliberate one, only makes a search unpack another block.
func appendPrefixHashes(hashes []uint64, id []byte) []uint64 {
	h := fnv.New64a()
	for i := range id {
		h.Write(id[i : i+1])
		hashes = append(hashes, h.Sum64())
	}
	return hashes
}

// bitsOf returns the bits that stand for a hash in a filter of size bytes.
func bitsOf(hash uint64, size int) (bits [bitsPerPrefix]uint64) {
	for i := range bits {
		hash = (hash ^ hash>>32) * 0x9e3779b97f4a7c15
		bits[i] = (hash >> 32) % uint64(8*size)
	}
	return bits
}

// intact reports whether a stored summary has its checksum. One that has not rules nothing out.
func (s summary) intact() bool {
	end := len(s) - crc32.Size
	return crc32.ChecksumIEEE(s[:end]) == binary.LittleEndian.Uint32(s[end:])
}

// mayNamePattern reports whether the block may have an admin's record about a pattern.
func (s summary) mayNamePattern() bool { return !s.intact() || s[0] == 1 }

// mayHave reports whether the block may have all these prefixes.
func (s summary) mayHave(prefixes []uint64) bool {
	filter := s[1 : len(s)-crc32.Size]
	for _, h := range prefixes {
		for _, bit := range bitsOf(h, len(filter)) {
			if filter[bit/8]&(1<<(bit%8)) == 0 {
				return false
			}
		}
	}
	return true
}

// mayHaveAny reports whether the block may have all prefixes of one of the IDs. Without IDs, it rules nothing out.
func (s summary) mayHaveAny(ids [][]uint64) bool {
	return len(ids) == 0 || slices.ContainsFunc(ids, s.mayHave)
}

// prefixesOfIDs returns the hashes of the prefixes of each text, or nil unless all texts begin like a SPIFFE ID.
func prefixesOfIDs(text string, others ...string) (all [][]uint64) {
	for _, text := range append([]string{text}, others...) {
		id, isID := strings.CutPrefix(text, scheme)
		prefixes := appendPrefixHashes(nil, leadingID([]byte(id)))
		if !isID || len(prefixes) == 0 {
			return nil
		}
		all = append(all, prefixes)
	}
	return all
}

// blockFilter returns a test that is false only for a block in which the filter matches no record. It returns nil if
// the filter requires no SPIFFE ID, because summaries then cannot help.
func (f *Filter) blockFilter() func(summary) bool {
	id, wantsID := prefixesOfIDs(f.Identity), f.wantsID()
	who, subject := prefixesOfIDs(f.Who, f.WhoAlso...), prefixesOfIDs(f.Subject, f.SubjectAlso...)
	if len(id)+len(who)+len(subject) == 0 {
		return nil
	}
	return func(s summary) bool {
		if !s.intact() {
			return true
		}
		return s.mayHaveAny(id) && s.mayHaveAny(who) && (s.mayHaveAny(subject) || (wantsID && s[0] == 1))
	}
}
