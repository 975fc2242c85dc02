package audit

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sort"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/internal/durable"
)

// This file is what a sink catches up by: the files, and how far it has everything.

// tape reads records again, in order. It is used by one goroutine.
type tape struct {
	files  *files
	file   uint64 // where it stands: the first record of a file,
	offset int64  // how far into it,
	seq    uint64 // and which record is there
}

// read returns the records from one to another, or the first of them. What it says to begin with may be later than asked for, where
// retention has taken away what was before. There is nothing in it if nothing is left.
func (t *tape) read(from, to uint64) (*batch, error) {
	all, err := listFiles(t.files.dir)
	if err != nil {
		return nil, err
	}
	for i := max(0, sort.Search(len(all), func(i int) bool { return all[i] > from })-1); i < len(all) && all[i] <= to; i++ {
		b, err := t.readFile(all[i], from, to)
		if err != nil || len(b.lines) > 0 {
			return b, err
		}
	}
	return &batch{first: to + 1, last: to}, nil
}

func (t *tape) readFile(first, from, to uint64) (*batch, error) {
	b := &batch{}
	f, err := os.OpenFile(t.files.path(first), os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return b, nil // retention was faster
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if t.file != first || t.seq > from {
		t.file, t.offset, t.seq = first, 0, first
	}
	if _, err := f.Seek(t.offset, io.SeekStart); err != nil {
		return nil, err
	}
	in := bufio.NewReaderSize(f, MaxLine)
	for b.last < to && b.bytes < maxGroup {
		line, err := in.ReadSlice('\n')
		if errors.Is(err, io.EOF) || errors.Is(err, bufio.ErrBufferFull) {
			break // the end, or the zeros before it
		}
		if err != nil {
			return nil, err
		}
		seq, _, ok := parsePrefix(line[:len(line)-1])
		if ok && (seq > to || len(b.lines) > 0 && seq != b.last+1) {
			break
		}
		t.offset += int64(len(line))
		var about struct {
			Time    time.Time `json:"time"`
			Action  Action    `json:"action"`
			Outcome Outcome   `json:"outcome"`
		}
		if !ok || seq < from || json.Unmarshal(line, &about) != nil {
			continue // what is damaged is for verify to tell: here it is a gap
		}
		if len(b.lines) == 0 {
			b.first = seq
		}
		b.lines = append(b.lines, Line{Time: about.Time, Action: about.Action, Outcome: about.Outcome, Text: bytes.Clone(line[:len(line)-1])})
		b.bytes, b.last, t.seq = b.bytes+len(line), seq, seq+1
	}
	return b, nil
}

// mark is how far a sink has everything, in a file beside the records. It is written once a minute at the most, and never for a record:
// after a crash the sink gets some of them twice.
type mark struct {
	Version int    `json:"version"` // 1
	Seq     uint64 `json:"seq"`
}

func markPath(dir, name string) string { return filepath.Join(dir, "sent-"+name+".json") }

// loadMark finds where a sink goes on. One that is new begins behind the newest record, and that is kept before it is given any; where
// the mark cannot be read, the sink gets all there is again.
func loadMark(dir, name string, newest uint64) (seq uint64, err error) {
	path := markPath(dir, name)
	raw, err := durable.ReadPrivateFile(path, 1<<10)
	if errors.Is(err, fs.ErrNotExist) {
		return newest, saveMark(dir, name, newest)
	}
	var m mark
	if err == nil {
		err = durable.Newer(raw, 1)
	}
	if err == nil {
		err = json.Unmarshal(raw, &m)
	}
	if err != nil {
		return 0, fmt.Errorf("reading %s: %w", path, err)
	}
	if m.Seq > newest { // a log that lost its end, or began anew, gives the numbers again: the mark must not cover them
		return newest, saveMark(dir, name, newest)
	}
	return m.Seq, nil
}

func saveMark(dir, name string, seq uint64) error {
	raw, err := json.Marshal(mark{1, seq})
	if err != nil {
		return err
	}
	return durable.WriteFile(markPath(dir, name), append(raw, '\n'), 0o600)
}
