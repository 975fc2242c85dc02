package audit

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

// faulty makes files that fail, or hang, when told to.
type faulty struct {
	syncs   atomic.Int64
	mu      sync.Mutex
	err     error // of a write or a sync
	partial int   // bytes that a failing write writes
	onSync  bool
	room    int64 // bytes that may be written yet, if limited
	limited bool
	reserve string // the file whose deletion frees space, as on a real disk; "" once it is deleted
	gate    chan struct{}
	noOpen  bool
	dir     string // the folder that quota applies to
	quota   int64  // limit of all its files together; 0: none
}

// space reports a file system of quota bytes.
func (f *faulty) space(string) (size, free int64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	names, err := os.ReadDir(f.dir)
	used := int64(0)
	for _, n := range names {
		if info, err := n.Info(); err == nil {
			used += info.Size()
		}
	}
	return f.quota, max(0, f.quota-used), err
}

// room reports whether a file may grow to a size.
func (d *faultyFile) room(size int64) bool {
	if d.f.quota == 0 {
		return true
	}
	info, err := d.disk.(osFile).Stat()
	_, free, err2 := d.f.space("")
	return err == nil && err2 == nil && size-info.Size() <= free
}

func (f *faulty) open(path string, flag int) (disk, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.noOpen {
		return nil, syscall.EIO
	}
	d, err := openOS(path, flag)
	if err != nil {
		return nil, err
	}
	return &faultyFile{disk: d, f: f}, nil
}

func (f *faulty) hang() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.gate = make(chan struct{})
}

func (f *faulty) release() {
	f.mu.Lock()
	defer f.mu.Unlock()
	close(f.gate)
	f.gate = nil
}

func (f *faulty) set(g func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	g()
}

type faultyFile struct {
	disk
	f *faulty
}

func (d *faultyFile) WriteAt(p []byte, at int64) (int, error) {
	if !d.room(at + int64(len(p))) {
		return 0, syscall.ENOSPC
	}
	d.f.mu.Lock()
	defer d.f.mu.Unlock()
	if d.f.limited {
		d.f.regain()
		if int64(len(p)) > d.f.room {
			n, _ := d.disk.WriteAt(p[:d.f.room], at)
			return n, syscall.ENOSPC
		}
		d.f.room -= int64(len(p))
	}
	if d.f.err != nil && !d.f.onSync {
		n, _ := d.disk.WriteAt(p[:min(len(p), d.f.partial)], at)
		return n, d.f.err
	}
	return d.disk.WriteAt(p, at)
}

// regain frees the space of a deleted reserve. The caller holds f.mu.
func (f *faulty) regain() {
	if _, err := os.Lstat(f.reserve); f.reserve != "" && errors.Is(err, os.ErrNotExist) {
		f.room, f.reserve = f.room+4000, ""
	}
}

func (d *faultyFile) Allocate(size int64) error {
	if !d.room(size) {
		return syscall.ENOSPC
	}
	d.f.mu.Lock()
	defer d.f.mu.Unlock()
	if d.f.limited && size > d.f.room {
		return syscall.ENOSPC
	}
	return d.disk.Allocate(size)
}

func (d *faultyFile) Sync() error {
	d.f.mu.Lock()
	gate, err := d.f.gate, d.f.err
	if !d.f.onSync {
		err = nil
	}
	d.f.mu.Unlock()
	if gate != nil {
		<-gate
	}
	d.f.syncs.Add(1)
	if err != nil {
		return err
	}
	return d.disk.Sync()
}

// TestDiskFails: a failed write is not in the log, whether or not its bytes reached the disk. Decisions are refused
// meanwhile, and the log recovers by itself.
func TestDiskFails(t *testing.T) {
	for name, set := range map[string]func(*faulty){
		"write refused":             func(f *faulty) { f.err = syscall.EIO },
		"write torn":                func(f *faulty) { f.err, f.partial = syscall.EIO, 100 },
		"write whole, error anyhow": func(f *faulty) { f.err, f.partial = syscall.EIO, 1<<20 },
		"sync fails":                func(f *faulty) { f.err, f.onSync = syscall.EIO, true },
		"and no new handle":         func(f *faulty) { f.err, f.onSync, f.noOpen = syscall.EIO, true, true },
	} {
		t.Run(name, func(t *testing.T) {
			dir := privateDir(t)
			f := &faulty{}
			l := start(t, dir, func(c *Config) { c.open = f.open })
			record(t, l.Log, 3)
			f.set(func() { set(f) })
			for range 2 {
				if err := l.Record(context.Background(),
					Event{Action: IssueJWT, Outcome: OK}); !errors.Is(err, identity.ErrUnavailable) {
					t.Fatalf("recorded: %v", err)
				}
				if err := l.Ready(); !errors.Is(err, identity.ErrUnavailable) {
					t.Fatalf("ready: %v", err)
				}
			}
			f.set(func() { f.err, f.noOpen = nil, false })
			eventually(t, "it goes on by itself", func() bool { return l.Ready() == nil })
			record(t, l.Log, 3)
			l.stop()
			wantClean(t, dir, nil)
			if n := len(find(t, dir, IssueJWT)); n != 0 {
				t.Errorf("%d records of what was refused", n)
			}
			if n := len(find(t, dir, LogRecovered)); n != 1 {
				t.Errorf("%d records of the recovery", n)
			}
			if n := len(find(t, dir, IssueX509)); n != 6 {
				t.Errorf("%d records: want 6", n)
			}
		})
	}
}

// TestHungSync: nobody waits longer than the deadline, memory is bounded, and a record that got into the log after its
// caller gave up is withdrawn.
func TestHungSync(t *testing.T) { synctest.Test(t, testHungSync) }

func testHungSync(t *testing.T) {
	dir := privateDir(t)
	f := &faulty{}
	l := start(t, dir, func(c *Config) { c.open, c.Deadline = f.open, 500*time.Millisecond })
	f.hang()
	var wg sync.WaitGroup
	for i := range 3 {
		wg.Go(func() {
			if err := l.Record(context.Background(), event(i), event(i)); !errors.Is(err, identity.ErrUnavailable) {
				t.Errorf("recorded: %v", err)
			}
		})
	}
	wg.Wait()
	eventually(t, "it says so", func() bool { return l.Ready() != nil })
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	for i := range 2 * maxQueue {
		if err := l.Record(ctx, event(i)); err == nil {
			t.Fatal("recorded")
		}
		l.Note("x", Event{Action: AttestNode, Outcome: Refused, Who: Who{Kind: "agent", ID: strconv.Itoa(i)}})
	}
	l.mu.Lock()
	n, bytes := len(l.queue), l.bytes
	l.mu.Unlock()
	if n > maxQueue/2 || bytes > maxBytes/2 {
		t.Fatalf("%d calls wait", n)
	}
	f.release()
	eventually(t, "it goes on by itself", func() bool { return l.Record(context.Background(), event(1)) == nil })
	l.stop()
	wantClean(t, dir, nil)
	in, withdrawn := map[uint64]bool{}, map[uint64]bool{}
	for _, r := range find(t, dir, IssueX509) {
		in[r.Seq] = true
	}
	for _, r := range find(t, dir, LogWithdrawn) {
		first, _ := strconv.ParseUint(r.Details.Get("first"), 10, 64)
		last, _ := strconv.ParseUint(r.Details.Get("last"), 10, 64)
		for s := first; s <= last; s++ {
			withdrawn[s] = true
			if !in[s] {
				t.Errorf("record %d is withdrawn and is not an issuance", s)
			}
		}
	}
	if len(in)-len(withdrawn) != 1 || len(withdrawn) == 0 {
		t.Fatalf("%d issuances in the log, %d withdrawn: want one that stands", len(in), len(withdrawn))
	}
}

// TestHungForGood: the member can stop even if a write never returns.
func TestHungForGood(t *testing.T) {
	f := &faulty{}
	l := start(t, privateDir(t), func(c *Config) {
		c.open, c.Deadline, c.stopTime = f.open, 10*time.Millisecond, 50*time.Millisecond
	})
	f.hang()
	if err := l.Record(context.Background(), event(1)); err == nil {
		t.Fatal("recorded")
	}
	if err := l.stop(); !errors.Is(err, identity.ErrUnavailable) {
		t.Fatalf("stopped with %v", err)
	}
	if err := l.Record(context.Background(), event(1)); !errors.Is(err, identity.ErrUnavailable) {
		t.Fatal(err)
	}
	// The write is never released. The abandoned writer would create files while the directory is being removed.
}

// TestFullDisk: the reserve holds the record of the full disk, and refusals.
func TestFullDisk(t *testing.T) {
	dir := privateDir(t)
	f := &faulty{}
	l := start(t, dir, func(c *Config) { c.open = f.open })
	record(t, l.Log, 2)
	reserve := filepath.Join(dir, reserveName)
	f.set(func() { f.limited, f.room, f.reserve = true, 100, reserve })
	if err := l.Record(context.Background(), event(1)); !errors.Is(err, identity.ErrUnavailable) {
		t.Fatalf("recorded: %v", err)
	}
	if err := l.Ready(); err == nil || !bytes.Contains([]byte(err.Error()), []byte("full")) {
		t.Fatalf("ready: %v", err)
	}
	l.Note("PermissionDenied", Event{Action: IssueX509, Outcome: Refused, Reason: "on a full disk"})
	eventually(t, "the refusal is recorded in the reserve's room", func() bool {
		return len(l.durable(t, IssueX509)) == 3
	})
	f.set(func() { f.limited = false })
	eventually(t, "it goes on by itself", func() bool { return l.Ready() == nil })
	record(t, l.Log, 1)
	if info, err := os.Stat(reserve); err != nil || info.Size() != MaxLine {
		t.Fatalf("the reserve: %v %v", info, err)
	}
	l.stop()
	wantClean(t, dir, nil)
	if len(find(t, dir, LogRecovered)) == 0 {
		t.Error("nothing says that it went on")
	}
	refused := 0
	for _, r := range find(t, dir, IssueX509) {
		if r.Outcome == Refused {
			refused++
		}
	}
	if refused != 1 {
		t.Errorf("%d refusals in the log", refused)
	}
}

// TestFullDiskTakesOldFiles: deleting old files makes room, and no decision is refused.
func TestFullDiskTakesOldFiles(t *testing.T) {
	for name, spent := range map[string]bool{"with the reserve": false, "after the last run spent it": true} {
		t.Run(name, func(t *testing.T) {
			dir := privateDir(t)
			l := start(t, dir, func(c *Config) { c.MaxSize = MaxLine })
			record(t, l.Log, 3000)
			l.stop()
			before, err := listFiles(dir)
			if err != nil || len(before) < 4 {
				t.Fatal(before, err)
			}
			if spent {
				os.Remove(filepath.Join(dir, reserveName))
			}
			f := &faulty{dir: dir, quota: 1 << 40}
			_, free, err := f.space("")
			if err != nil {
				t.Fatal(err)
			}
			f.quota -= free // not a byte is left
			l = start(t, dir, func(c *Config) { c.MaxSize, c.open, c.space = MaxLine, f.open, f.space })
			record(t, l.Log, 10)
			after, err := listFiles(dir)
			if err != nil || after[0] == before[0] {
				t.Errorf("nothing was taken away: %d, %v", after, err)
			}
			l.stop()
			wantClean(t, dir, nil)
			if n := len(find(t, dir, LogFull)); n != 0 && !spent {
				t.Errorf("%d records say that the disk is full", n)
			}
		})
	}
}

// TestRemovedIsNotDropped: deleted files are not a fault, unless an older file is still there.
func TestRemovedIsNotDropped(t *testing.T) {
	dir := privateDir(t)
	l := start(t, dir, func(c *Config) { c.MaxSize, c.KeepBytes = MaxLine, 3*MaxLine })
	old, err := os.ReadFile(filepath.Join(dir, fileName(1)))
	if err != nil {
		t.Fatal(err)
	}
	for range 8 {
		record(t, l.Log, 120)
	}
	eventually(t, "old files go", func() bool {
		files, err := listFiles(dir)
		return err == nil && files[0] > 1 && len(files) < 4
	})
	l.stop()
	if err := os.WriteFile(filepath.Join(dir, fileName(1)), bytes.TrimRight(old, "\x00"), 0o600); err != nil {
		t.Fatal(err)
	}
	rep, err := VerifyDir(dir, VerifyConfig{})
	if err != nil || len(rep.Faults) != 1 || !strings.Contains(rep.Faults[0].Detail, "records still exist") {
		t.Errorf("with an older file: %+v, %v", rep.Faults, err)
	}
	if err := os.Remove(filepath.Join(dir, fileName(1))); err != nil {
		t.Fatal(err)
	}
	wantClean(t, dir, nil)
}

// TestTornTail: a crash in the middle of a record. It is cut, and the next run says so.
func TestTornTail(t *testing.T) {
	for _, left := range []int{1, 50, 300} {
		dir := privateDir(t)
		l := start(t, dir)
		record(t, l.Log, 3)
		l.stop()
		path := filepath.Join(dir, fileName(1))
		raw, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		all := lines(t, dir)
		last := all[len(all)-1]
		if err := os.WriteFile(path, append(raw, last[:min(left, len(last)-1)]...), 0o600); err != nil {
			t.Fatal(err)
		}
		if rep := wantClean(t, dir, nil); rep.Torn == 0 {
			t.Error("verify does not see the torn line")
		}
		l = start(t, dir)
		record(t, l.Log, 1)
		l.stop()
		rep := wantClean(t, dir, nil)
		opened := find(t, dir, LogOpened)
		if rep.Torn != 0 || opened[0].Details.Get("cut_bytes") != "" ||
			opened[1].Details.Get("cut_bytes") != strconv.Itoa(min(left, len(last)-1)) {
			t.Fatalf("%+v", opened[1])
		}
	}
}

// TestCrashLeavesEmptyFile covers a crash right after a file's creation.
func TestCrashLeavesEmptyFile(t *testing.T) {
	dir := privateDir(t)
	l := start(t, dir)
	record(t, l.Log, 3)
	l.stop()
	n := uint64(len(lines(t, dir)))
	if err := os.WriteFile(filepath.Join(dir, fileName(n+1)), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	l = start(t, dir)
	record(t, l.Log, 1)
	l.stop()
	if rep := wantClean(t, dir, nil); rep.Last != n+3 {
		t.Fatalf("%+v", rep)
	}
}

// TestDamagedFile: nothing is deleted, the log goes on, and verify names the line.
func TestDamagedFile(t *testing.T) {
	for _, line := range []int{0, 2} {
		dir := privateDir(t)
		l := start(t, dir)
		record(t, l.Log, 4)
		l.stop()
		path := filepath.Join(dir, fileName(1))
		all := lines(t, dir)
		all[line] = append(bytes.Repeat([]byte{0}, len(all[line])-1), '\n')
		if err := os.WriteFile(path, bytes.Join(all, nil), 0o600); err != nil {
			t.Fatal(err)
		}
		l = start(t, dir)
		record(t, l.Log, 1)
		l.stop()
		rep, err := VerifyDir(dir, VerifyConfig{})
		if err != nil || len(rep.Faults) == 0 {
			t.Fatalf("%+v %v", rep, err)
		}
		if f := rep.Faults[0]; line == 2 && (f.Line != 3 || f.Seq != 3 || f.Kind != Altered) ||
			line == 0 && f.Kind != Unreadable {
			t.Errorf("%+v", rep.Faults)
		}
		if o := reportedDamage(t, dir); o == "" {
			t.Error("the log does not say that it found damage")
		}
	}
}

// reportedDamage returns the damage that the newest file's LogOpened reports. The other files may be unreadable.
func reportedDamage(t *testing.T, dir string) string {
	t.Helper()
	files, _ := listFiles(dir)
	raw, err := os.ReadFile(filepath.Join(dir, fileName(files[len(files)-1])))
	if err != nil {
		t.Fatal(err)
	}
	r, err := Parse(bytes.SplitAfter(raw, []byte{'\n'})[0])
	if err != nil || r.Action != LogOpened {
		t.Fatalf("%v %v", r, err)
	}
	return r.Details.Get("damaged")
}

// Another program takes every byte that retention frees. The removal is recorded as soon as there is room, so that
// verify does not report it as tampering.
func TestRemovalIsRecordedLate(t *testing.T) {
	dir := privateDir(t)
	l := start(t, dir, func(c *Config) { c.MaxSize = MaxLine })
	record(t, l.Log, 1000)
	l.stop()
	if err := os.Remove(filepath.Join(dir, reserveName)); err != nil {
		t.Fatal(err)
	}
	f := &faulty{dir: dir, quota: 1}
	full, err := New(Config{Member: l.cfg.Member, Dir: dir, MaxSize: MaxLine, open: f.open, space: f.space})
	if err != nil {
		t.Fatal(err)
	}
	defer full.files.close()
	full.begin()
	if files, err := listFiles(dir); err != nil || files[0] == 1 || !full.stuck() {
		t.Fatalf("want a log that is stuck and has removed a file: %v, %v", files, err)
	}
	f.quota = 1 << 40
	full.tryRepair()
	full.finish()
	wantClean(t, dir, nil)
}
