package audit

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"math"
	"path/filepath"
	"sort"
	"time"

	"countersign.io/countersign/internal/durable"
)

// This file lets a sink catch up: it rereads records from the files and stores the sink's confirmed position.

// replayer reads records again, in order. It is used by one goroutine.
type replayer struct {
	files  *files
	file   uint64 // the position: a file, named by its first record,
	offset int64  // the offset in that file,
	seq    uint64 // and the number of the record at that offset
}

// read returns the records in the range from..to, or a prefix of them. The batch starts later than requested if
// retention has deleted the first records, and is empty if it has deleted all.
func (t *replayer) read(from, to uint64) (*batch, error) {
	all, err := listFiles(t.files.dir)
	if err != nil {
		return nil, err
	}
	for i := max(0, sort.Search(len(all), func(i int) bool { return all[i] > from })-1); i < len(all) &&
		all[i] <= to; i++ {
		b, err := t.readFile(all[i], from, to)
		if err != nil || len(b.lines) > 0 {
			return b, err
		}
	}
	return &batch{first: to + 1, last: to}, nil
}

// readFile skips what is damaged, so that a sink is not stuck there. audit verify reports it.
func (t *replayer) readFile(first, from, to uint64) (*batch, error) {
	b := &batch{}
	f, err := openLogFile(t.files.path(first))
	if errors.Is(err, fs.ErrNotExist) || isDamage(err) {
		return b, nil // retention has deleted the file, or it has no readable block
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if t.file != first || t.seq > from {
		t.file, t.offset, t.seq = first, 0, first
	}
	for _, e := range f.extents(t.offset, math.MaxInt64) {
		t.offset = e.from
		err := t.readLines(f.lines(e), b, from, to)
		if errors.Is(err, errBeyond) || err == nil && len(b.lines) > 0 {
			break
		}
		if err != nil && !isDamage(err) {
			return nil, err
		}
	}
	return b, nil
}

var errBeyond = errors.New("the next record is beyond the range")

func (t *replayer) readLines(in *bufio.Reader, b *batch, from, to uint64) error {
	for b.last < to && b.bytes < maxGroup {
		line, err := in.ReadSlice('\n')
		if errors.Is(err, io.EOF) || errors.Is(err, bufio.ErrBufferFull) {
			break // the end, or the zeros before it
		}
		if err != nil {
			return err
		}
		seq, _, ok := parsePrefix(line[:len(line)-1])
		if ok && seq > to {
			return errBeyond
		}
		if ok && len(b.lines) > 0 && seq != b.last+1 {
			break
		}
		t.offset += int64(len(line))
		var about struct {
			Time    time.Time `json:"time"`
			Action  Action    `json:"action"`
			Outcome Outcome   `json:"outcome"`
		}
		if !ok || seq < from || json.Unmarshal(line, &about) != nil {
			continue // skip a damaged line; audit verify reports it
		}
		if len(b.lines) == 0 {
			b.first = seq
		}
		b.lines = append(b.lines, Line{
			Time: about.Time, Action: about.Action, Outcome: about.Outcome, Text: bytes.Clone(line[:len(line)-1]),
		})
		b.bytes, b.last, t.seq = b.bytes+len(line), seq, seq+1
	}
	return nil
}

// mark is a sink's confirmed position, stored in a file next to the records. It is written at most once a minute, never
// per record, so the sink receives some records twice after a crash.
type mark struct {
	Version int    `json:"version"` // 1
	Seq     uint64 `json:"seq"`
}

func markPath(dir, name string) string { return filepath.Join(dir, "sent-"+name+".json") }

// loadMark returns the position at which a sink resumes. A new sink starts after the newest record, and that position
// is saved before anything is sent. If the mark is unreadable, the sink receives all records again.
func loadMark(dir, name string, newest uint64) (seq uint64, err error) {
	var m mark
	err = durable.ReadJSON(markPath(dir, name), 1<<10, &m, 1, durable.OrOlder)
	if errors.Is(err, fs.ErrNotExist) {
		return newest, saveMark(dir, name, newest)
	}
	if err != nil {
		return 0, err
	}
	if m.Seq > newest { // a truncated or restarted log reuses numbers, which the mark must not cover
		return newest, saveMark(dir, name, newest)
	}
	return m.Seq, nil
}

func saveMark(dir, name string, seq uint64) error {
	return durable.WriteJSONLine(markPath(dir, name), mark{1, seq}, 0o600)
}
