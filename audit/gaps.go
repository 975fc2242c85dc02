package audit

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
)

// This file notices that a search has passed over a file that somebody deleted. The hash chain cannot show that,
// because a search skips most blocks, and because nothing precedes the oldest file.

// reportsGaps is false for a query without a cursor, because audit verify and the outputs find gaps themselves.
func (r *reader) reportsGaps() bool { return r.cursor != nil || r.failsAtGap }

// noteGapAtEnd notes it if the current file was deleted, renamed or truncated, as a tool that rotates logs would do.
// The writer notices that only at its next record.
func (r *reader) noteGapAtEnd() error {
	if !r.reportsGaps() {
		return nil
	}
	info, err := os.Stat(r.l.files.path(r.current))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err == nil && info.Size() >= r.size {
		return nil
	}
	if current, _ := r.l.files.end(); current != r.current { // it has just become full, and may be compressed by now
		return nil
	}
	return r.skipDamage(damageError("the current audit file " + fileName(r.current) + " was deleted or truncated"))
}

// noteGapBefore notes it if records that could match are missing just before files[i], and retention does not explain
// that.
func (r *reader) noteGapBefore(files []uint64, i int) error {
	last := files[i] - 1
	if !r.reportsGaps() || last <= max(r.after, r.l.retiredUpTo.Load()) {
		return nil
	}
	if !r.filter.Since.IsZero() {
		if t := r.firstRecordTime(files[i]); !t.IsZero() && t.Add(slack).Before(r.filter.Since) {
			return nil
		}
	}
	if i > 0 {
		if end, err := r.lastRecordOf(files[i-1]); err != nil || end >= last {
			return r.skipDamage(err)
		}
	}
	if upTo, err := r.retentionEnd(); err != nil || upTo >= last {
		return err
	}
	return r.skipDamage(damageError(fmt.Sprintf("the records before audit file %s are missing, and retention did "+
		"not delete them", fileName(files[i]))))
}

// lastRecordOf returns the number of a full file's last record, or zero if the file is gone or has none.
func (r *reader) lastRecordOf(first uint64) (seq uint64, _ error) {
	all := r.l.newReader(r.ctx, &Filter{})
	_, err := all.fileBackwards(first, 0, make([]byte, block), func(lines []byte) (more bool) {
		_, line := cutLastLine(lines)
		seq, _, _ = parsePrefix(line)
		return false
	})
	return seq, err
}

// retentionEnd returns the last record that retention has deleted. Until this process has deleted files itself, only
// the log's own records say so.
func (r *reader) retentionEnd() (uint64, error) {
	if upTo := r.l.retiredUpTo.Load(); upTo > 0 {
		return upTo, nil
	}
	removals := r.l.newReader(r.ctx, &Filter{Actions: []Action{LogRemoved}})
	removals.current, removals.size = r.l.files.end()
	removals.onProgress = r.onProgress
	err := removals.tail(1, func(line []byte) error {
		record, err := Parse(line)
		if err == nil {
			upTo, _ := strconv.ParseUint(record.Details.Get("up_to"), 10, 64)
			r.l.retiredUpTo.CompareAndSwap(0, upTo)
		}
		return err
	})
	return r.l.retiredUpTo.Load(), err
}
