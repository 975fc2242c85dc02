package audit

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"countersign.io/countersign/internal/durable"
)

// This file deals with a current file that somebody has removed, replaced or cut off. Writes to it would still succeed,
// but no reader would find them.

// leaveDisplacedFile continues the chain in a new file if the current one is displaced. Verify then reports the gap.
func (l *Log) leaveDisplacedFile() error {
	s := l.files
	if !s.displaced() {
		return nil
	}
	old := s.path(s.first)
	if err := s.beginAnew(l.head.seq + 1); err != nil {
		return fmt.Errorf("audit file %s was removed or replaced, and a new file cannot be created (%w). Restore the "+
			"audit directory, or restart the member", old, err)
	}
	l.cfg.Log.Error("the current audit file was removed, replaced or truncated, so the log continues in a new file. "+
		"To see what is missing, run: `countersign audit verify`", "file", old)
	return nil
}

// reopen makes the files writable again after a failure.
func (l *Log) reopen() error {
	if err := l.leaveDisplacedFile(); err != nil {
		return err
	}
	return l.files.reopen()
}

func (s *files) displaced() bool {
	named, err := os.Lstat(s.path(s.first))
	if err != nil {
		return errors.Is(err, fs.ErrNotExist)
	}
	if s.f != nil {
		if open, err := s.f.Stat(); err == nil && !os.SameFile(open, named) {
			return true
		}
	}
	return named.Size() < s.size
}

// beginAnew does not make a missing folder: somebody may be about to put it back, or its disk may be gone.
func (s *files) beginAnew(next uint64) error {
	if f, err := openForm(s.path(next), false); err == nil {
		if end, err := f.end(); err == nil && end == 0 { // a file without records may give up its name
			os.Remove(s.path(next))
		}
		f.Close()
	}
	if err := s.create(next); err != nil {
		return err
	}
	// A folder that was replaced needs its own lock and reserve. In the same folder, the old lock refuses a second one.
	if lock, err := durable.Lock(filepath.Join(s.dir, "lock")); err == nil {
		s.lock.Close()
		s.lock = lock
	}
	_ = s.allocateReserve() // the next write finds out about a full disk
	return nil
}
