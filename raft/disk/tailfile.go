package disk

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
)

// The tail file, version 1, big endian. It has tailSize bytes, in blocks of tailBlock. The first block is the label:
//
//	0  tailMagic
//	16 the round before  8 bytes
//	24 the round         8 bytes
//	32 CRC-32C of the above
//
// Frames follow, each at the start of a block, so that no write touches a block with acknowledged entries:
//
//	0  round             8 bytes
//	8  first index       8 bytes
//	16 length of body    4 bytes
//	20 CRC-32C of the frame's offset (8 bytes) and the above
//	24 body: for each entry 4 bytes of length and its record, which has a checksum of its own
//	.. CRC-32 (IEEE) of all of the frame before it
//
// A round is one pass through the file. It has a random name, so that neither what earlier rounds left nor the data in
// a command can pass for a frame. log.db names the round that counts. A seal is a frame's head with the length 0. It is
// written behind a frame that is synced, and the next frame takes its place.
const (
	tailMagic = "raft log tail 1\n"
	tailSize  = 1 << 20
	tailBlock = 4 << 10
	frameHead = 8 + 8 + 4 + recordSum
)

type round [8]byte

func marshalLabel(before, now round) []byte {
	b := append(append([]byte(tailMagic), before[:]...), now[:]...)
	return binary.BigEndian.AppendUint32(b, Checksum(b))
}

// frameSpan is the distance from a frame to the next.
func frameSpan(body int) int {
	return (frameHead + body + recordSum + tailBlock - 1) / tailBlock * tailBlock
}

func appendHead(b []byte, r round, at int, first uint64, body int) []byte {
	b = binary.BigEndian.AppendUint64(append(b, r[:]...), first)
	b = binary.BigEndian.AppendUint32(b, uint32(body))
	return binary.BigEndian.AppendUint32(b, sum(indexKey(uint64(at)), b))
}

// parseHead decodes the head of a frame or a seal of the round. ok is false if there is none at that offset.
func parseHead(file []byte, r round, at int) (first uint64, body int, ok bool) {
	h := file[at : at+frameHead]
	if round(h) != r {
		return 0, 0, false
	}
	first, body = binary.BigEndian.Uint64(h[8:]), int(min(binary.BigEndian.Uint32(h[16:]), tailSize))
	return first, body, bytes.Equal(h, appendHead(nil, r, at, first, body))
}

// parseTail returns the records of a round, and the index of the first. They end before the first frame that is not
// whole. That frame was torn by a crash, and never acknowledged, unless a head follows it: then it had been synced.
func parseTail(file []byte, r round) (first uint64, records [][]byte, err error) {
	if len(file) != tailSize {
		return 0, nil, fmt.Errorf("the write-ahead log has %d bytes instead of %d: %w", len(file), tailSize, ErrCorrupt)
	}
	before, now := round(file[len(tailMagic):]), round(file[len(tailMagic)+len(r):])
	if !bytes.HasPrefix(file, marshalLabel(before, now)) || r != before && r != now {
		return 0, nil, fmt.Errorf("the write-ahead log has a corrupt header, or belongs to another Raft log: %w",
			ErrCorrupt)
	}
	at := tailBlock
	for at < tailSize {
		index, size, ok := parseHead(file, r, at)
		end := at + frameHead + size
		if !ok || size == 0 || end+recordSum > tailSize ||
			frameSum(file[at:end]) != binary.BigEndian.Uint32(file[end:]) {
			break
		}
		if len(records) == 0 {
			first = index
		}
		if index != first+uint64(len(records)) {
			return 0, nil, fmt.Errorf("entry %d of the Raft log is out of order: %w", index, ErrCorrupt)
		}
		for body := file[at+frameHead : end]; len(body) > 0; {
			if len(body) < 4 || uint64(binary.BigEndian.Uint32(body)) > uint64(len(body)-4) {
				return 0, nil, fmt.Errorf("the write-ahead log has an invalid record length in the frame at byte %d: "+
					"%w", at, ErrCorrupt)
			}
			n := 4 + int(binary.BigEndian.Uint32(body))
			records, body = append(records, body[4:n]), body[n:]
		}
		at += frameSpan(size)
	}
	// Only a round with entries is ended. If they are gone, the next round has begun, which log.db would name.
	if r != now && len(records) == 0 {
		return 0, nil, fmt.Errorf("the write-ahead log lacks the expected entries, possibly because %s is an older "+
			"copy: %w", LogFile, ErrCorrupt)
	}
	for later := at + tailBlock; later < tailSize; later += tailBlock {
		if next, _, ok := parseHead(file, r, later); ok {
			return 0, nil, fmt.Errorf("the checksum of a log entry before %d does not match (at byte %d): %w",
				next, at, ErrCorrupt)
		}
	}
	return first, records, nil
}

// frameSum uses another polynomial than the records. With theirs, a record and its own sum would cancel out, and an
// older record of the same index and length, which a torn write has left in place, would go unnoticed.
func frameSum(b []byte) uint32 { return crc32.ChecksumIEEE(b) }
