package disk

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	hraft "github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
)

func check(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// tailed opens a new log that uses its tail.
func tailed(t testing.TB) *Log {
	s, err := OpenLog(filepath.Join(t.TempDir(), LogFile), "m1")
	check(t, err)
	t.Cleanup(func() { s.Close() })
	s.AllowTail(func() bool { return true }, slog.New(slog.DiscardHandler))
	return s
}

// commands returns the entries from one index to another, each with at least size bytes.
func commands(from, to, term uint64, size int) (logs []*hraft.Log) {
	for i := from; i <= to; i++ {
		data := append(fmt.Appendf(nil, "command-%d-", i), bytes.Repeat([]byte{'a' + byte(term)}, size)...)
		logs = append(logs, &hraft.Log{Index: i, Term: term, Data: data})
	}
	return logs
}

func wipe(t testing.TB, s *Log) error {
	return NewFailStop(s, func(err error) { t.Error(err) }).Wipe(t.Context())
}

// image is what a kill would leave of a log: its files by name.
type image map[string][]byte

func imageOf(t testing.TB, dir string) image {
	files := image{}
	for _, name := range []string{LogFile, TailFile} {
		if b, err := os.ReadFile(filepath.Join(dir, name)); !errors.Is(err, os.ErrNotExist) {
			check(t, err)
			files[name] = b
		}
	}
	return files
}

func dirOf(s *Log) string { return filepath.Dir(s.tailPath()) }

// open starts from the image, and returns the contents of the log.
func (files image) open(t testing.TB) ([]string, error) {
	dir := t.TempDir()
	for name, b := range files {
		check(t, os.WriteFile(filepath.Join(dir, name), b, 0o600))
	}
	s, err := OpenLog(filepath.Join(dir, LogFile), "m1")
	if err != nil {
		return nil, err
	}
	defer s.Close()
	if _, left := imageOf(t, dir)[TailFile]; left || formatOf(t, s) != logFormat {
		t.Errorf("after a start the format is %s; a tail is left: %v", formatOf(t, s), left)
	}
	return entriesOf(t, s), nil
}

func formatOf(t testing.TB, s *Log) (format string) {
	check(t, s.db.View(func(tx *bolt.Tx) error {
		format = string(tx.Bucket(bucketMeta()).Get([]byte("format")))
		return nil
	}))
	return format
}

func describe(l *hraft.Log) string { return fmt.Sprint(l.Index, l.Term, l.Type, Checksum(l.Data)) }

func entriesOf(t testing.TB, s *Log) (all []string) {
	first, _ := s.FirstIndex()
	last, _ := s.LastIndex()
	for i := first; i != 0 && i <= last; i++ {
		var l hraft.Log
		check(t, s.GetLog(i, &l))
		all = append(all, describe(&l))
	}
	return all
}

// A crash after any durable step leaves the log as it was before or after the operation, and after the operation has
// returned only the latter.
func TestTailCrashes(t *testing.T) {
	t.Parallel()
	s := tailed(t)
	dir := dirOf(s)
	var model []*hraft.Log
	want := func() (all []string) {
		for _, l := range model {
			all = append(all, describe(l))
		}
		return all
	}
	store := func(logs ...*hraft.Log) func() error {
		return func() error { model = append(model, logs...); return s.StoreLogs(logs) }
	}
	remove := func(from, to uint64) func() error {
		return func() error {
			model = slices.DeleteFunc(model, func(l *hraft.Log) bool { return from <= l.Index && l.Index <= to })
			return s.DeleteRange(from, to)
		}
	}
	for _, op := range []struct {
		name  string
		steps int // syncs of the tail, and transactions
		do    func() error
	}{
		{"the first batch", 4, store(commands(1, 3, 1, 10)...)},
		{"a batch", 1, store(commands(4, 6, 1, 3000)...)},
		{"another kind of entry", 2, store(&hraft.Log{Index: 7, Term: 1, Type: hraft.LogNoop})},
		{"a batch over the round before", 1, store(commands(8, 12, 1, 10)...)},
		{"a conflicting end", 2, remove(11, 12)},
		{"its replacement", 1, store(commands(11, 11, 2, 10)...)},
		{"compaction", 2, remove(1, 9)},
		{"the largest frame", 1, store(commands(12, 12, 2, tailSize-2*tailBlock-100)...)},
		{"a batch that does not fit", 2, store(commands(13, 14, 2, 10)...)},
		{"a batch of the next round", 1, store(commands(15, 16, 2, 10)...)},
		{"a wipe", 3, func() error { return wipe(t, s) }},
		{"a batch after it", 1, store(commands(17, 17, 2, 10)...)},
		{"closing", 1, s.Close},
	} {
		var images []image
		s.stepped = func() { images = append(images, imageOf(t, dir)) }
		if s.tail != nil {
			s.tail.stepped = s.stepped
		}
		before := want()
		check(t, op.do())
		if len(images) != op.steps {
			t.Errorf("%s took %d steps, want %d", op.name, len(images), op.steps)
		}
		for i, files := range append(images, imageOf(t, dir)) {
			got, err := files.open(t)
			if err != nil || !slices.Equal(got, want()) && (i == len(images) || !slices.Equal(got, before)) {
				t.Fatalf("%s, step %d: %v, %v; want %v", op.name, i, got, err, want())
			}
		}
		if op.name != "closing" && !slices.Equal(entriesOf(t, s), want()) {
			t.Fatalf("after %s the running log has %v", op.name, entriesOf(t, s))
		}
	}
	if _, left := imageOf(t, dir)[TailFile]; left {
		t.Error("a clean stop leaves the tail")
	}
}

// A write that is torn at any byte, in either order, costs only its own entries. It goes over a frame of the round
// before with the same indexes and lengths.
func TestTailTornWrites(t *testing.T) {
	t.Parallel()
	s := tailed(t)
	check(t, s.StoreLogs(commands(1, 2, 1, 10)), s.StoreLogs(commands(3, 4, 1, 2100)), s.DeleteRange(1, 4),
		s.StoreLogs(commands(1, 2, 2, 10)))
	old, at := imageOf(t, dirOf(s)), s.tail.end
	var written []byte // without its seal
	s.tail.stepped = func() { written = imageOf(t, dirOf(s))[TailFile] }
	check(t, s.StoreLogs(commands(3, 4, 2, 2100)))
	end := at + frameHead + bodySize(s.pending[2:]) + recordSum
	for _, order := range [][2][]byte{{old[TailFile], written}, {written, old[TailFile]}} {
		file := slices.Clone(order[0])
		for i := at; i < end; i++ {
			file[i] = order[1][i]
			want := 2
			if bytes.Equal(file[at:end], written[at:end]) {
				want = 4
			}
			if first, records, err := parseTail(file, s.tail.round); err != nil || first != 1 || len(records) != want {
				t.Fatalf("torn at %d: %d entries from %d, %v", i-at, len(records), first, err)
			}
		}
	}
	copy(old[TailFile][at:at+512], written[at:])
	if got, err := old.open(t); err != nil || len(got) != 2 {
		t.Errorf("a start after a torn write: %v, %v", got, err)
	}
}

// Damage to acknowledged entries is reported, also in the last frame.
func TestTailDamage(t *testing.T) {
	t.Parallel()
	s, other := tailed(t), tailed(t)
	check(t, s.StoreLogs(commands(1, 2, 1, 10)), other.StoreLogs(commands(1, 2, 1, 10)))
	earlier := imageOf(t, dirOf(s))[TailFile]
	check(t, s.moveTail(), s.StoreLogs(commands(3, 4, 1, 10)), s.StoreLogs(commands(5, 6, 1, 10)))
	good := imageOf(t, dirOf(s))
	file, frame := good[TailFile], frameHead+bodySize(s.pending[:2])+recordSum
	for at, size := range map[int]int{0: len(marshalLabel(round{}, round{})), tailBlock: frame, 2 * tailBlock: frame} {
		for bit := at * 8; bit < (at+size)*8; bit++ {
			file[bit/8] ^= 1 << (bit % 8)
			if _, _, err := parseTail(file, s.tail.round); !errors.Is(err, ErrCorrupt) {
				t.Fatalf("a flip in byte %d: %v", bit/8, err)
			}
			file[bit/8] ^= 1 << (bit % 8)
		}
	}
	for name, tail := range map[string][]byte{
		"missing": nil, "empty": {}, "cut": file[:tailSize/2], "zeros": make([]byte, tailSize),
		"of another log": imageOf(t, dirOf(other))[TailFile], "an older copy": earlier,
		"two lost blocks": slices.Concat(file[:tailBlock], make([]byte, 2*tailBlock), file[3*tailBlock:]),
	} {
		files := image{LogFile: good[LogFile]}
		if tail != nil {
			files[TailFile] = tail
		}
		if _, err := files.open(t); !errors.Is(err, ErrCorrupt) || !contains(err, TailFile) || !contains(err, rejoin) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if got, err := good.open(t); err != nil || len(got) != 6 {
		t.Errorf("without damage: %v, %v", got, err)
	}
}

// A copy of a running member's folder can have a log.db of the round before. The entries of that round are overwritten.
func TestTailAheadOfLog(t *testing.T) {
	t.Parallel()
	for name, goOn := range map[string]func(*Log) error{
		"the next round": func(s *Log) error { return errors.Join(s.moveTail(), s.StoreLogs(commands(3, 4, 1, 10))) },
		"a wipe":         func(s *Log) error { return wipe(t, s) },
	} {
		s := tailed(t)
		check(t, s.StoreLogs(commands(1, 2, 1, 10)))
		files := imageOf(t, dirOf(s))
		check(t, goOn(s))
		files[TailFile] = imageOf(t, dirOf(s))[TailFile]
		if got, err := files.open(t); !errors.Is(err, ErrCorrupt) || !contains(err, "older copy") {
			t.Errorf("after %s: %v, %v", name, got, err)
		}
	}
}

// Without room or a descriptor for the tail, the log goes on in bbolt alone. Any other failure is a failed write.
func TestTailCannotBeMade(t *testing.T) {
	t.Parallel()
	for errno, want := range map[syscall.Errno]int{
		syscall.ENOSPC: 4, syscall.EDQUOT: 4, syscall.EMFILE: 4, syscall.ENFILE: 4, syscall.EIO: 0,
	} {
		s, tries := tailed(t), 0
		var said bytes.Buffer
		s.log = slog.New(slog.NewTextHandler(&said, nil))
		s.createTail = func(path string, _ func()) (*tailFile, error) {
			tries++
			check(t, os.WriteFile(path, make([]byte, tailBlock), 0o600))
			return nil, &os.PathError{Op: "write", Path: path, Err: errno}
		}
		err := errors.Join(s.StoreLogs(commands(1, 2, 1, 10)), s.StoreLogs(commands(3, 4, 1, 10)))
		files := imageOf(t, dirOf(s))
		if goesOn := want > 0; (err == nil) != goesOn || goesOn && files[TailFile] != nil {
			t.Errorf("%v: %v; %d bytes of a tail are left", errno, err, len(files[TailFile]))
		}
		if bytes.Count(said.Bytes(), []byte("level=WARN")) != min(want, 1) {
			t.Errorf("%v: it logs %q", errno, &said)
		}
		if tries != 1 || formatOf(t, s) != logFormat {
			t.Errorf("%v: %d tries, format %s", errno, tries, formatOf(t, s))
		}
		if got, err := files.open(t); err != nil || len(got) != want {
			t.Errorf("%v: after a kill: %v, %v", errno, got, err)
		}
		check(t, s.Close())
	}
}

// The first release reads only format 1. So the log has that format unless the tail is allowed, and no other while the
// tail has entries.
func TestTailOnlyWhenAllowed(t *testing.T) {
	t.Parallel()
	s, allowed := tailed(t), false
	s.AllowTail(func() bool { return allowed }, s.log)
	check(t, s.StoreLogs(commands(1, 2, 1, 10)))
	if _, there := imageOf(t, dirOf(s))[TailFile]; there || formatOf(t, s) != "1" {
		t.Errorf("not allowed: format %s; there is a tail: %v", formatOf(t, s), there)
	}
	allowed = true
	check(t, s.StoreLogs(commands(3, 4, 1, 2*maxRecent)))
	if formatOf(t, s) != "2" || s.inTail(3) == nil || s.inTail(2) != nil || s.inTail(5) != nil {
		t.Errorf("allowed: format %s, %d entries in the tail", formatOf(t, s), len(s.pending))
	}
	command, err := s.CommandUpTo(3)
	before, ok := s.AppliedAt(3)
	check(t, err, s.moveTail())
	if after, _ := s.AppliedAt(3); command != 3 || !ok || before != after {
		t.Errorf("in the tail: command %d, %v, %v; in bbolt %v", command, before, ok, after)
	}
}

func TestTailIsWiped(t *testing.T) {
	t.Parallel()
	s := tailed(t)
	holds := func(text string) bool {
		files := imageOf(t, dirOf(s))
		return bytes.Contains(append(files[LogFile], files[TailFile]...), []byte(text))
	}
	check(t, s.StoreLogs(commands(1, 1, 1, 10)), s.StoreLogs(commands(2, 3, 1, 10)), s.DeleteRange(1, 2),
		s.StoreLogs(commands(4, 4, 1, 10)))
	if !holds("command-2-") {
		t.Fatal("the test leaves nothing to wipe")
	}
	check(t, wipe(t, s))
	if holds("command-1-") || holds("command-2-") || !holds("command-3-") || !holds("command-4-") {
		t.Error("the wipe has left a deleted entry, or taken another")
	}
}

// A member whose log takes no more writes must stop at once, and not at its next write.
func TestFailedWipeStops(t *testing.T) {
	t.Parallel()
	s := tailed(t)
	check(t, s.StoreLogs(commands(1, 2, 1, 10)), s.tail.f.Close())
	var failure error
	running := NewFailStop(s, func(err error) { failure = err })
	if err := running.Wipe(t.Context()); err == nil || failure == nil || !running.Broken() {
		t.Errorf("the wipe: %v; the reason to stop: %v", err, failure)
	}
}

// After a failed write nothing more is written, and the next start finds what was acknowledged.
func TestTailAfterFailure(t *testing.T) {
	t.Parallel()
	s := tailed(t)
	dir := dirOf(s)
	check(t, s.StoreLogs(commands(1, 2, 1, 10)))
	working := s.tail.f
	readOnly, err := os.Open(s.tailPath())
	check(t, err)
	defer readOnly.Close()
	s.tail.f = readOnly
	err = s.StoreLogs(commands(3, 3, 1, 10))
	s.tail.f = working
	if err == nil || s.StoreLogs(commands(3, 3, 1, 10)) == nil || s.DeleteRange(1, 1) == nil {
		t.Error("a write has succeeded")
	}
	check(t, s.Close())
	files := imageOf(t, dir)
	if got, err := files.open(t); err != nil || len(got) != 2 || files[TailFile] == nil {
		t.Errorf("the next start: %v, %v", got, err)
	}
}

// TestTailSample opens the files that a killed member has left: entries 1 and 2 in bbolt, 3 to 5 in the tail.
func TestTailSample(t *testing.T) {
	t.Parallel()
	files := image{}
	for _, name := range []string{LogFile, TailFile} {
		packed, err := os.ReadFile(filepath.Join("testdata", "tail", name+".gz"))
		check(t, err)
		r, err := gzip.NewReader(bytes.NewReader(packed))
		check(t, err)
		files[name], err = io.ReadAll(r)
		check(t, err)
	}
	var want []string
	for _, l := range commands(1, 5, 1, 10) {
		want = append(want, describe(l))
	}
	if got, err := files.open(t); err != nil || !slices.Equal(got, want) {
		t.Errorf("%v, %v; want %v", got, err, want)
	}
}

// FuzzParseTail gives the parser any body in a frame whose sums are right, and any bytes after it.
func FuzzParseTail(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x02ab\x00\x00\x00\x00"), []byte{})
	f.Add([]byte("\xff\xff\xff\xffab"), appendHead(nil, round{}, 2*tailBlock, 2, tailSize))
	f.Add([]byte("\x00\x00\x00\x01a"), appendHead(nil, round{}, 2*tailBlock, 2, tailSize))
	f.Fuzz(func(t *testing.T, body, rest []byte) {
		body = body[:min(len(body), tailBlock/2)]
		file := make([]byte, tailSize)
		copy(file, marshalLabel(round{}, round{}))
		frame := append(appendHead(nil, round{}, tailBlock, 1, len(body)), body...)
		copy(file[tailBlock:], binary.BigEndian.AppendUint32(frame, frameSum(frame)))
		copy(file[2*tailBlock:], rest)
		_, records, err := parseTail(file, round{})
		if err != nil && !errors.Is(err, ErrCorrupt) || err == nil && bodySize(records) < len(body) {
			t.Errorf("%d records, %v", len(records), err)
		}
	})
}
