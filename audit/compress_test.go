package audit

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/internal/task"
)

func compressing(c *Config) { c.Compress = true }

// plainLog returns a closed log of three files. The first two have several blocks each.
func plainLog(t *testing.T) (dir string, files []uint64) {
	t.Helper()
	dir = privateDir(t)
	l := start(t, dir, func(c *Config) { c.MaxSize = 3 * maxBlockText })
	events := make([]Event, 480)
	for i := range events {
		events[i] = event(i)
		events[i].Details = Details{{"padding", strings.Repeat("x", 500)}}
		for range 10 {
			events[i].Audience = append(events[i].Audience, strings.Repeat("y", 250))
		}
	}
	events[100].Action, events[100].Subjects = "admin.create_entry", []string{"spiffe://example.org/w/*"}
	events[150].Who.ID = "spiffe://example.org/w/7"
	for part := range slices.Chunk(events, 10) {
		if err := l.Record(t.Context(), part...); err != nil {
			t.Fatal(err)
		}
	}
	l.stop()
	files, err := listFiles(dir)
	if err != nil || len(files) != 3 {
		t.Fatal(files, err)
	}
	return dir, files
}

// forms returns how many plain and compressed files a folder has.
func forms(dir string) (plain, compressed int) {
	a, _ := filepath.Glob(filepath.Join(dir, "*"+fileSuffix))
	b, _ := filepath.Glob(filepath.Join(dir, "*"+archiveSuffix))
	return len(a), len(b)
}

func waitCompressed(t *testing.T, dir string) {
	t.Helper()
	eventually(t, "only the current file is plain", func() bool { plain, _ := forms(dir); return plain == 1 })
}

func seqs(l *running, q Query) (out []uint64, err error) {
	err = l.Query(context.Background(), q, func(line []byte) error {
		seq, _, _ := parsePrefix(line)
		out = append(out, seq)
		return nil
	})
	return out, err
}

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func TestCompressedFilesReadAsPlainOnes(t *testing.T) {
	dir, files := plainLog(t)
	first, old := filepath.Join(dir, fileName(1)), time.Now().Add(-48*time.Hour).Truncate(time.Second)
	if err := os.Chtimes(first, old, old); err != nil {
		t.Fatal(err)
	}
	answers := func(l *running) (out []string) {
		for _, f := range []Filter{
			{Subject: "q-42"}, {Subject: "spiffe://example.org/w/7"},
			{Subject: "spiffe://example.org/w/333"}, {Subject: "spiffe://example.org/w/none"},
			{Subject: "spiffe://example.org/w"}, {Identity: "spiffe://example.org/w/200"},
			{Who: "spiffe://example.org/w/7"}, {Subject: "spiffe://example.org/w/1", Since: old},
		} {
			var whole, resumed Cursor
			resumed.Sequence = 140
			all := must(seqs(l, Query{Filter: f, Cursor: &whole}))(t)
			if len(all) == 0 || whole.Damaged {
				t.Errorf("%+v: %v, %+v", f, all, whole)
			}
			var paged []uint64
			for q, more := (Back{Filter: f, Limit: 150, Effort: 1}), true; more; more = q.Before != 0 {
				found := must(l.Newest(t.Context(), q))(t)
				for _, r := range found.Records {
					paged = append(paged, r.Seq)
				}
				q.Before = found.Next
			}
			if slices.Reverse(paged); !slices.Equal(paged, all) {
				t.Errorf("%+v: backwards %v, forwards %v", f, paged, all)
			}
			out = append(out, fmt.Sprint(all, must(seqs(l, Query{Filter: f, Cursor: &resumed}))(t), resumed.Damaged,
				must(seqs(l, Query{Filter: f, Tail: 250}))(t)))
		}
		return out
	}
	l := start(t, dir)
	want := answers(l)
	l.stop()
	if _, compressed := forms(dir); compressed > 0 {
		t.Fatal("files were compressed without the setting")
	}
	text := bytes.Join(lines(t, dir), nil)

	l = start(t, dir, compressing)
	waitCompressed(t, dir)
	if got := answers(l); !slices.Equal(got, want) {
		t.Errorf("compressed:\n%s\nplain:\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
	must(seqs(l, Query{}))(t)

	// A search for one ID unpacks the first record and the block that has the ID.
	file := must(openLogFile(l.files.path(files[1])))(t)
	defer file.Close()
	r := l.newReader(t.Context(), &Filter{Subject: "spiffe://example.org/w/333"})
	if got := must(r.extents(file, 0, file.archive.size()))(t); len(got) != 2 || len(file.archive.blocks) < 4 {
		t.Errorf("it reads %d of %d blocks", len(got), len(file.archive.blocks))
	}
	l.stop()
	if !bytes.HasPrefix(bytes.Join(lines(t, dir), nil), text) {
		t.Error("a standard reader gets other bytes than the plain files had")
	}
	if info := must(os.Stat(first + archiveSuffix))(t); !info.ModTime().Equal(old) || info.Mode().Perm() != 0o600 {
		t.Errorf("the archive is of %v, with mode %v", info.ModTime(), info.Mode())
	}
	wantClean(t, dir, nil)

	// Retention goes by the age of the records, and also works with the setting off.
	later := time.Now().Add(25 * time.Hour)
	if err := os.Chtimes(l.files.path(files[1])+archiveSuffix, later, later); err != nil {
		t.Fatal(err)
	}
	l = start(t, dir, func(c *Config) {
		c.Keep, c.MaxSize, c.Now = 24*time.Hour, MaxLine, func() time.Time { return later }
	})
	record(t, l.Log, 200) // a new file makes retention run
	eventually(t, "the old archive goes", func() bool { _, compressed := forms(dir); return compressed == 1 })
	l.stop()
	if rep := wantClean(t, dir, nil); rep.Removed != files[1]-1 {
		t.Errorf("removed up to %d, want %d", rep.Removed, files[1]-1)
	}
}

// Readers that are under way when a file is compressed get each record once.
func TestReadersDuringCompression(t *testing.T) {
	dir := privateDir(t)
	l := start(t, dir, compressing, func(c *Config) { c.MaxSize = MaxLine })
	const n = 800
	followed := make(chan error, 1)
	go func() {
		last := uint64(0)
		followed <- l.Query(t.Context(), Query{Follow: true}, func(line []byte) error {
			seq, _, _ := parsePrefix(line)
			if last++; seq != last {
				return fmt.Errorf("record %d in place of %d", seq, last)
			} else if seq == n {
				return errBeyond
			}
			return nil
		})
	}()
	for range 4 {
		record(t, l.Log, n/4)
		wantClean(t, dir, nil)
	}
	if err := <-followed; !errors.Is(err, errBeyond) {
		t.Error(err)
	}
	waitCompressed(t, dir)
}

// Each state that a crash can leave has every record once, and the next start completes the work.
func TestCrashesDuringCompression(t *testing.T) {
	source, _ := plainLog(t)
	want := len(lines(t, source))
	archive := pack(t, must(os.ReadFile(filepath.Join(source, fileName(1))))(t))
	for name, c := range map[string]struct {
		file    string
		content []byte
	}{
		"while writing":   {scratchName, archive[:len(archive)/2]},
		"before renaming": {scratchName, archive},
		"before deleting": {fileName(1) + archiveSuffix, archive},
	} {
		t.Run(name, func(t *testing.T) {
			dir := copyLog(t, source)
			if err := os.WriteFile(filepath.Join(dir, c.file), c.content, 0o600); err != nil {
				t.Fatal(err)
			}
			if rep := wantClean(t, dir, nil); rep.Records != uint64(want) {
				t.Errorf("%d records, want %d", rep.Records, want)
			}
			l := start(t, dir, compressing)
			waitCompressed(t, dir)
			l.stop()
			if rep := wantClean(t, dir, nil); rep.Records != uint64(want)+2 { // opened and closed
				t.Errorf("%d records, want %d", rep.Records, want+2)
			}
			if _, err := os.Stat(filepath.Join(dir, scratchName)); err == nil {
				t.Error("the unfinished archive stays")
			}
		})
	}
}

func copyLog(t *testing.T, source string) string {
	t.Helper()
	dir := privateDir(t)
	for _, path := range must(filepath.Glob(filepath.Join(source, filePrefix+"*")))(t) {
		if err := os.WriteFile(filepath.Join(dir, filepath.Base(path)), must(os.ReadFile(path))(t), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// lyingFile acknowledges writes, and changes a byte of each.
type lyingFile struct{ disk }

func (f lyingFile) WriteAt(p []byte, at int64) (int, error) {
	p = slices.Clone(p)
	p[len(p)/2] ^= 1
	return f.disk.WriteAt(p, at)
}

// The failure must end with its cause, even if the log is too quiet to fill another file.
func TestFailedCompressionIsRetried(t *testing.T) {
	dir, _ := plainLog(t)
	synctest.Test(t, func(t *testing.T) {
		var repaired atomic.Bool
		c := Config{Member: "m1", Dir: dir, Compress: true}
		c.open = func(path string, flag int) (disk, error) {
			if filepath.Base(path) == scratchName && !repaired.Load() {
				return nil, syscall.EIO
			}
			return openOS(path, flag)
		}
		l := must(New(c))(t)
		defer func() { _ = l.files.close() }()
		var tasks task.Supervisor
		go l.compress(tasks.Context(t.Context()))
		time.Sleep(task.ReportAfter + time.Second)
		if got := tasks.Failing(); len(got) != 1 {
			t.Errorf("the failing tasks are %v, want the compression", got)
		}
		repaired.Store(true)
		time.Sleep(time.Hour)
		if _, compressed := forms(dir); compressed != 2 || len(tasks.Failing()) > 0 {
			t.Errorf("after the repair, there are %d archives and the failing tasks %v, want 2 and none",
				compressed, tasks.Failing())
		}
	})
}

func TestFailedCompressionLeavesThePlainFile(t *testing.T) {
	dir, _ := plainLog(t)
	path := filepath.Join(dir, fileName(1))
	want := must(os.ReadFile(path))(t)
	scratch := func(open func(string, int) (disk, error)) func(*Config) {
		return func(c *Config) {
			c.open = func(path string, flag int) (disk, error) {
				if filepath.Base(path) == scratchName {
					return open(path, flag)
				}
				return openOS(path, flag)
			}
		}
	}
	for name, edit := range map[string]func(*Config){
		"the disk fills up": scratch((&faulty{limited: true, room: 2000}).open),
		"a write fails":     scratch((&faulty{err: syscall.EIO, partial: 10}).open),
		"a sync fails":      scratch((&faulty{err: syscall.EIO, onSync: true}).open),
		"the disk lies": scratch(func(path string, flag int) (disk, error) {
			d, err := openOS(path, flag)
			return lyingFile{d}, err
		}),
		"little room is left": func(c *Config) {
			c.space = func(string) (int64, int64, error) { return 1 << 30, 2 * margin, nil }
		},
	} {
		c := Config{Member: "m1", Dir: dir}
		edit(&c)
		l := must(New(c))(t)
		err := l.compressFile(t.Context(), path, true)
		l.files.close()
		_, noScratch := os.Stat(filepath.Join(dir, scratchName))
		if _, compressed := forms(dir); err == nil || compressed > 0 || noScratch == nil ||
			!bytes.Equal(must(os.ReadFile(path))(t), want) {
			t.Errorf("%s: error %v, %d archives, scratch file: %v", name, err, compressed, noScratch)
		}
	}

	// A plain file that is not the archive's content, as after an interrupted zstd -d, replaces nothing.
	archive := pack(t, want)
	if err := errors.Join(os.WriteFile(path+archiveSuffix, archive, 0o600), os.Truncate(path, 5000)); err != nil {
		t.Fatal(err)
	}
	l := must(New(Config{Member: "m1", Dir: dir}))(t)
	defer l.files.close()
	if err := l.compressFile(t.Context(), path, true); err == nil || !strings.Contains(err.Error(), "differ") {
		t.Errorf("two forms that differ: %v", err)
	}
	if plain, _ := forms(dir); plain != 3 || !bytes.Equal(must(os.ReadFile(path+archiveSuffix))(t), archive) {
		t.Error("one of the forms is lost")
	}
	if err := l.compressFile(t.Context(), path, false); err == nil {
		t.Error("the retry succeeded, want an error while both forms exist")
	}
	if err := errors.Join(os.Remove(path), l.compressFile(t.Context(), path, false)); err != nil {
		t.Errorf("got %v, want no error once the wrong form is deleted", err)
	}
}

func TestHungCompressionDelaysNoRecord(t *testing.T) {
	dir, slow, reached := privateDir(t), &faulty{}, make(chan struct{}, 100)
	slow.hang()
	l := start(t, dir, compressing, func(c *Config) {
		c.MaxSize, c.open = MaxLine, func(path string, flag int) (disk, error) {
			if filepath.Base(path) != scratchName {
				return openOS(path, flag)
			}
			reached <- struct{}{}
			return slow.open(path, flag)
		}
	})
	record(t, l.Log, 200)
	<-reached
	record(t, l.Log, 400)
	if _, compressed := forms(dir); compressed > 0 || l.Ready() != nil {
		t.Errorf("%d archives, %v", compressed, l.Ready())
	}
	slow.release()
	waitCompressed(t, dir)
}

func TestDamagedArchiveIsReportedAndSkipped(t *testing.T) {
	source, files := plainLog(t)
	l := start(t, source, compressing)
	waitCompressed(t, source)
	l.stop()
	name := fileName(1) + archiveSuffix
	good := must(os.ReadFile(filepath.Join(source, name)))(t)
	b := must(openArchive(bytes.NewReader(good), int64(len(good))))(t).blocks[1]
	for how, c := range map[string]struct {
		spoil func(raw []byte) []byte
		kind  FaultKind
		lost  bool
	}{
		"a block": {func(raw []byte) []byte { raw[b.frame.to-1] ^= 1; return raw }, Unreadable, true},
		"cut off": {func(raw []byte) []byte { return raw[:len(raw)-100] }, Unreadable, true},
		"a summary that hides records": {func(raw []byte) []byte {
			s := raw[b.summary.from : b.summary.to-crc32.Size]
			clear(s)
			binary.LittleEndian.PutUint32(raw[b.summary.to-crc32.Size:], crc32.ChecksumIEEE(s))
			return raw
		}, Misindexed, false},
	} {
		t.Run(how, func(t *testing.T) {
			dir := copyLog(t, source)
			if err := os.WriteFile(filepath.Join(dir, name), c.spoil(slices.Clone(good)), 0o600); err != nil {
				t.Fatal(err)
			}
			rep := must(VerifyDir(dir, VerifyConfig{}))(t)
			if rep.Last < files[2] ||
				!slices.ContainsFunc(rep.Faults, func(f Fault) bool { return f.Kind == c.kind && f.File == name }) {
				t.Errorf("%+v", rep)
			}
			// This is the query of audit verify on a running member.
			l := start(t, dir)
			got, err := seqs(l, Query{})
			if err == nil || !strings.Contains(err.Error(), name) || !strings.Contains(err.Error(), "audit verify") ||
				!slices.Contains(got, files[2]) || slices.Contains(got, 2) == c.lost {
				t.Errorf("%d records, %v", len(got), err)
			}
			// These are the queries of the whole cluster.
			for _, tail := range []int{0, MaxTail} {
				var cursor Cursor
				again, err := seqs(l, Query{Tail: tail, Cursor: &cursor})
				if err != nil || c.lost && !cursor.Damaged || !slices.Equal(again, got) {
					t.Errorf("tail %d: %d records of %d, %+v, %v", tail, len(again), len(got), cursor, err)
				}
			}
			_, err = l.Newest(t.Context(), Back{Filter: Filter{Who: "nobody"}, Limit: 1, Effort: 1 << 30})
			if isDamage(err) != c.lost {
				t.Errorf("backwards: %v", err)
			}
			// A sink that catches up gets all that is left.
			var sent []uint64
			replay := &replayer{files: l.files}
			for from := uint64(1); from <= files[2]; {
				batch := must(replay.read(from, files[2]))(t)
				for _, line := range batch.lines {
					seq, _, _ := parsePrefix(line.Text)
					sent = append(sent, seq)
				}
				from = batch.last + 1
			}
			if want := got[:slices.Index(got, files[2])+1]; !slices.Equal(sent, want) {
				t.Errorf("a sink gets %v, want %v", sent, want)
			}
		})
	}

	// A member starts even if its only file is a damaged archive, and keeps that file.
	dir := privateDir(t)
	if err := os.WriteFile(filepath.Join(dir, name), good[:100], 0o600); err != nil {
		t.Fatal(err)
	}
	start(t, dir, compressing).stop()
	rep := must(VerifyDir(dir, VerifyConfig{}))(t)
	if len(rep.Faults) != 1 || rep.Faults[0].File != name+damagedSuffix {
		t.Errorf("%+v", rep)
	}
}
