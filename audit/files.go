package audit

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
)

// A file is named after its first record's number, so that the names sort in record order.
const (
	filePrefix  = "audit-"
	fileSuffix  = ".jsonl"
	reserveName = "reserve"
	// archiveSuffix follows fileSuffix in the name of a compressed file.
	archiveSuffix = ".zst"
	// damagedSuffix marks a damaged file that was renamed because the log could not continue in it.
	damagedSuffix = ".damaged"
	// margin is the free space, in addition to the reserve, at which a disk no longer counts as full.
	margin = 1 << 20
)

// head is where the chain ends: the newest record's number, and its hash.
type head struct {
	seq  uint64
	hash [sha256.Size]byte
}

// disk lists the file operations that can fail. Tests inject faults through it.
type disk interface {
	io.WriterAt
	Stat() (fs.FileInfo, error)
	Sync() error
	Truncate(size int64) error
	Allocate(size int64) error // preallocates the first size bytes; unwritten ones read as zeros
	Close() error
}

type osFile struct{ *os.File }

// files is the log on disk: a folder of its own.
//
// The current file ends in zeros that are written in advance. The file system then already knows the file's size and
// blocks, so a sync costs one write and one disk flush. Otherwise it would also commit the journal, which costs 50 %
// more CPU and latency and waits for other programs' writes. The zeros are not part of the log. They are truncated when
// the file is full, when the log is closed, and at startup.
//
// A crash can leave zeros, an incomplete last line, or unacknowledged records. The next start truncates the first two
// and keeps the records. So a record may announce an action that was not performed, but no action lacks its record.
type files struct {
	dir              string
	maxSize, reserve int64
	open             func(path string, flag int) (disk, error)
	lock             io.Closer
	begun            retry.Signal // a file has got its first records

	// Owned by the writer goroutine.
	f         disk
	allocated int64     // size of the file, including the zeros
	ahead     int       // how many zeros were written last
	wrote     time.Time // when they were written
	lost      error     // if set, the file must be reopened
	times     timeRange // of its records

	mu    sync.Mutex
	first uint64 // number of the current file's first record, and so its name
	size  int64  // durable bytes of the current file
}

// recovery describes the files as they were at startup.
type recovery struct {
	head
	cut     int64 // bytes of an incomplete last line
	cutHash string
	cutFile string
	damage  string    // location of damage that was left in place
	times   timeRange // of the newest file's records
}

func openFiles(c *Config) (*files, recovery, error) {
	s := &files{dir: c.Dir, maxSize: c.MaxSize, reserve: c.Reserve, open: c.open, begun: retry.NewSignal()}
	if s.open == nil {
		s.open = openOS
	}
	if err := durable.PrivateDir(s.dir); err != nil {
		return nil, recovery{}, err
	}
	var err error
	if s.lock, err = durable.Lock(filepath.Join(s.dir, "lock")); err != nil {
		return nil, recovery{}, err
	}
	at, err := s.recover()
	if err != nil {
		s.lock.Close()
		return nil, recovery{}, err
	}
	return s, at, nil
}

func openOS(path string, flag int) (disk, error) {
	f, err := os.OpenFile(path, flag|durable.NoFollow, 0o600)
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err == nil && (!info.Mode().IsRegular() || info.Mode().Perm()&0o077 != 0) {
		err = fmt.Errorf("%s must be a regular file that only its owner can access (chmod 0600): %w",
			path, durable.ErrLoose)
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return osFile{f}, nil
}

func fileName(first uint64) string { return fmt.Sprintf("%s%020d%s", filePrefix, first, fileSuffix) }

func (s *files) path(first uint64) string { return filepath.Join(s.dir, fileName(first)) }

// listFiles returns the numbers of the first records of a folder's files, plain or compressed, in order.
func listFiles(dir string) ([]uint64, error) {
	var out []uint64
	// Reading a large folder is not atomic, and can miss both names of a file that is compressed meanwhile. The second
	// reading then has it.
	for range 2 {
		d, err := os.Open(dir)
		if err != nil {
			return nil, err
		}
		names, err := d.Readdirnames(0)
		if d.Close(); err != nil {
			return nil, err
		}
		for _, name := range names {
			digits, ok := strings.CutPrefix(strings.TrimSuffix(name, archiveSuffix), filePrefix)
			if digits, ok2 := strings.CutSuffix(digits, fileSuffix); ok && ok2 && len(digits) == 20 {
				if first, err := strconv.ParseUint(digits, 10, 64); err == nil && first > 0 {
					out = append(out, first)
				}
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out), nil
}

// recover finds the end of the chain, truncates an incomplete line and continues in the newest file. If that file is
// damaged, recover leaves it for audit verify to report and starts a new one.
func (s *files) recover() (recovery, error) {
	all, err := listFiles(s.dir)
	if err != nil {
		return recovery{}, err
	}
	var at recovery
	for i := len(all) - 1; i >= 0; i-- {
		last := i == len(all)-1
		h, whole, err := s.scan(all[i], last, &at)
		if err != nil {
			return recovery{}, err
		}
		if last && at.damage == "" && whole >= 0 {
			s.first, s.size, s.times = all[i], whole, at.times
		}
		if h.seq > 0 {
			at.head = h
			break
		}
		// The file is empty after a crash right after its creation. The chain ends in the previous file.
	}
	if s.first == 0 {
		s.first = at.seq + 1
		if slices.Contains(all, s.first) {
			// The file is damaged from its first line on. The new file needs its name, so rename it and keep it for
			// investigation.
			for _, path := range []string{s.path(s.first), s.path(s.first) + archiveSuffix} {
				if err := os.Rename(path, path+damagedSuffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
					return recovery{}, err
				}
			}
		}
	}
	if s.f, err = s.open(s.path(s.first), os.O_WRONLY|os.O_CREATE); err != nil {
		return recovery{}, err
	}
	if err := errors.Join(s.trim(), durable.SyncDir(s.dir)); err != nil {
		s.f.Close()
		return recovery{}, err
	}
	return at, nil
}

// trim truncates the file after its last record.
func (s *files) trim() error {
	if err := s.f.Truncate(s.size); err != nil {
		return err
	}
	s.allocated = s.size
	return s.f.Sync()
}

// scan reads a whole file. It returns the last record and the number of bytes in complete lines, or -1 for a compressed
// file, in which the log cannot continue.
func (s *files) scan(first uint64, last bool, at *recovery) (h head, whole int64, err error) {
	f, err := openLogFile(s.path(first))
	if err == nil {
		defer f.Close()
		if h, whole, err = scanLines(f, first, last && f.archive == nil, at); f.archive != nil {
			whole = -1
		}
	}
	if isDamage(err) {
		at.damage = cmp.Or(at.damage, fileName(first)+archiveSuffix)
		return h, -1, nil
	}
	return h, whole, err
}

func scanLines(f *logFile, first uint64, last bool, at *recovery) (h head, whole int64, err error) {
	end, err := f.end()
	if err != nil {
		return h, 0, err
	}
	r := f.lines(extent{0, end})
	for n := 1; ; n++ {
		line, err := r.ReadSlice('\n')
		if errors.Is(err, io.EOF) && len(line) == 0 {
			return h, whole, nil
		}
		var seq uint64
		ok := false
		if err == nil {
			seq, _, ok = parsePrefix(bytes.TrimSuffix(line, []byte{'\n'}))
			ok = ok && bytes.IndexByte(line, 0) < 0
		}
		if !ok {
			// The rest of the file cannot be split into records.
			if last {
				err = at.classifyTail(f, first, n, whole, end)
			}
			return h, whole, err
		}
		h.seq, h.hash = seq, sha256.Sum256(line[:len(line)-1])
		whole += int64(len(line))
		at.times.add(timeOfLine(line))
	}
}

// sector is the number of bytes that a disk writes atomically.
const sector = 512

// classifyTail classifies the bytes after the newest file's last complete line: they are either the remains of a group
// that a crash interrupted, or damage. A group that spans sectors may lack its first sectors, which then still hold
// zeros.
func (at *recovery) classifyTail(f io.ReaderAt, first uint64, n int, whole, end int64) error {
	damage := fmt.Sprintf("%s, line %d", fileName(first), n)
	if end-whole > maxBytes {
		at.damage = damage
		return nil
	}
	b := make([]byte, end-whole)
	if _, err := f.ReadAt(b, whole); err != nil {
		return err
	}
	hole := int64(len(b) - len(bytes.TrimLeft(b, "\x00")))
	if bytes.IndexByte(b, '\n') >= 0 && (hole == 0 || (whole+hole)%sector != 0) {
		at.damage = damage
		return nil
	}
	sum := sha256.Sum256(b)
	at.cut, at.cutHash, at.cutFile = end-whole, hex.EncodeToString(sum[:]), fileName(first)
	return nil
}

// dataEnd returns the offset of a file's trailing zeros. All bytes before it have been written, even during a
// concurrent write, because the writer writes from front to back.
func dataEnd(f *os.File) (int64, error) {
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	end := info.Size()
	for b := make([]byte, MaxLine); end > 0; {
		part := b[:min(end, MaxLine)]
		if _, err := f.ReadAt(part, end-int64(len(part))); err != nil && !errors.Is(err, io.EOF) {
			return 0, err
		}
		if used := len(bytes.TrimRight(part, "\x00")); used > 0 {
			return end - int64(len(part)-used), nil
		}
		end -= int64(len(part))
	}
	return 0, nil
}

// ahead is the minimum number of zeros that are written at once. Writing them delays a caller by a journal commit, a
// few milliseconds. So the amount doubles, up to maxAhead, whenever it is used up within a second, and only one record
// in thousands is delayed. A group larger than a quarter of the amount pays for its own commit instead.
const (
	ahead    = 256 << 10
	maxAhead = 4 << 20
)

// append writes lines and makes them durable. On an error, none of them is part of the log.
func (s *files) append(lines []byte) error {
	if s.lost != nil {
		return s.lost
	}
	_, err := s.f.WriteAt(lines, s.size)
	if end := s.size + int64(len(lines)); err == nil && end > s.allocated {
		s.allocated = end
		err = s.writeAhead(len(lines))
	}
	if err == nil {
		err = s.f.Sync()
	}
	if err != nil {
		s.lost = err // reopen truncates a partial write
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.size == 0 {
		s.begun.Notify()
	}
	s.size += int64(len(lines))
	return nil
}

// writeAhead extends the file with zeros. A full disk is not an error here, because the lines are already written.
func (s *files) writeAhead(group int) error {
	now := time.Now()
	if s.ahead = 2 * s.ahead; now.Sub(s.wrote) > time.Second {
		s.ahead = ahead
	}
	if s.ahead, s.wrote = min(s.ahead, maxAhead), now; group > s.ahead/4 {
		return nil
	}
	n, err := s.f.WriteAt(make([]byte, max(0, min(int64(s.ahead), s.maxSize-s.allocated))), s.allocated)
	s.allocated += int64(n)
	if isFull(err) {
		return nil
	}
	return err
}

// reopen truncates the file to its durable size after a failed append.
func (s *files) reopen() error {
	if s.lost == nil {
		return nil
	}
	if s.f != nil {
		s.f.Close() // its error says nothing new
		s.f = nil
	}
	f, err := s.open(s.path(s.first), os.O_WRONLY|os.O_CREATE)
	if err != nil {
		return err
	}
	s.f = f
	if err := s.trim(); err != nil {
		return err
	}
	s.lost = nil
	return nil
}

// rotate starts a new file with record next. If that fails, the old file stays in use.
func (s *files) rotate(next uint64) error {
	if s.lost != nil {
		return s.lost
	}
	if err := s.trim(); err != nil {
		return err
	}
	return s.create(next)
}

// create makes a new file, which begins with record next, the current one.
func (s *files) create(next uint64) error {
	f, err := s.open(s.path(next), os.O_WRONLY|os.O_CREATE|os.O_EXCL)
	if err != nil {
		return err
	}
	if err := durable.SyncDir(s.dir); err != nil {
		f.Close()
		os.Remove(s.path(next))
		return err
	}
	if s.f != nil {
		s.f.Close() // its content is durable
	}
	s.f, s.allocated, s.lost, s.times = f, 0, nil, timeRange{}
	s.mu.Lock()
	s.first, s.size = next, 0
	s.mu.Unlock()
	return nil
}

// end returns the current file and the number of bytes that may be read from it.
func (s *files) end() (first uint64, size int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.first, s.size
}

// allocateReserve allocates the reserve file. It fails unless margin bytes remain free.
func (s *files) allocateReserve() error {
	path := filepath.Join(s.dir, reserveName)
	if info, err := os.Lstat(path); err == nil && info.Size() == s.reserve {
		return nil
	}
	f, err := s.open(path, os.O_WRONLY|os.O_CREATE)
	if err != nil {
		return err
	}
	defer f.Close()
	if err = f.Allocate(s.reserve + margin); err == nil {
		err = f.Truncate(s.reserve)
	}
	if err == nil {
		err = f.Sync()
	}
	if err != nil {
		os.Remove(path)
		return fmt.Errorf("cannot reserve %d bytes of disk space for the audit log: %w", s.reserve, err)
	}
	return nil
}

// spendReserve turns the reserve into the current file, starting with record next. That keeps the reserve's blocks: if
// it were deleted instead, the program that fills the disk would take them before the next record. A crash leaves a
// file of zeros, which counts as empty.
func (s *files) spendReserve(next uint64) error {
	reserve := filepath.Join(s.dir, reserveName)
	if _, err := os.Lstat(reserve); err != nil {
		return err
	}
	if err := s.trim(); err != nil {
		return err
	}
	if err := os.Rename(reserve, s.path(next)); err != nil { // replaces the current file if that is empty
		return err
	}
	f, err := s.open(s.path(next), os.O_WRONLY)
	if err != nil {
		return err
	}
	s.f.Close() // its content is durable
	s.f, s.allocated, s.times = f, s.reserve, timeRange{}
	s.mu.Lock()
	s.first, s.size = next, 0
	s.mu.Unlock()
	return durable.SyncDir(s.dir)
}

// expired returns the files that retention should delete, oldest first. It never returns the current file, and returns
// the previous one only for its age. Given the total size of the files, bound returns their size limit (0: none). upTo
// is the last record in the returned files. The names are those of the plain form.
func (s *files) expired(now time.Time, keep time.Duration,
	bound func(total int64) int64) (names []string, upTo uint64) {
	current, total := s.end() // first, so that the list has every file before it
	all, err := listFiles(s.dir)
	if err != nil {
		return nil, 0
	}
	var infos []fs.FileInfo
	for _, first := range all {
		if first >= current {
			break
		}
		info, err := statLogFile(s.path(first))
		if err != nil {
			return nil, 0
		}
		infos = append(infos, info)
		total += info.Size()
	}
	most := bound(total)
	for i, info := range infos {
		fits := most == 0 || total <= most || i == len(infos)-1
		if fits && (now.Sub(info.ModTime()) <= keep || s.endsRecently(all[i], now, keep)) {
			break
		}
		total -= info.Size()
		names = append(names, fileName(all[i]))
		upTo = current - 1
		if i+1 < len(infos) {
			upTo = all[i+1] - 1
		}
	}
	return names, upTo
}

// endsRecently reports whether a file's last record is too young to be deleted. The modification time does not settle
// that, because a file is closed just after the clock was set back, perhaps by years. If the record's time is in the
// future, the clock was wrong before it was set, and the modification time is true.
func (s *files) endsRecently(first uint64, now time.Time, keep time.Duration) bool {
	f, err := openLogFile(s.path(first))
	if err != nil {
		return false
	}
	defer f.Close()

	age := now.Sub(f.lastTime())
	return -slack <= age && age <= keep
}

func (s *files) close() error {
	var err error
	if s.f != nil {
		if s.lost == nil {
			err = s.f.Truncate(s.size) // a crash that undoes it leaves zeros
		}
		err = errors.Join(err, s.f.Close())
	}
	return errors.Join(err, s.lock.Close())
}
