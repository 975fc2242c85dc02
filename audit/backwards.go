package audit

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"
	"time"
)

// This file reads from the newest record back, so that the cost of the newest does not depend on the size of the log.

const (
	// block is how much is read at once. It holds at least one whole line.
	block = 4 * MaxLine
	// parseCost is how many bytes can be searched in the time that it takes to parse a record.
	parseCost = 16 << 10
)

// Back holds the parameters of Log.Newest.
type Back struct {
	Filter
	Before uint64 // only records with a lower sequence number; 0: all
	Limit  int    // of the records that are returned
	Effort int    // about how many bytes are searched
	// Routine names actions whose records are left out if their outcome is OK.
	Routine map[Action]bool
}

// Found is the result of Log.Newest.
type Found struct {
	Records []*Record // newest first
	// Next is the Before that continues the search, and Reached the time of that record. Next is zero if nothing older
	// can match.
	Next    uint64
	Reached time.Time
}

// Newest returns the newest durable records that match. It stops at the limit or when the effort is spent, and skips
// damaged lines. It fails when it reaches a damaged part of a compressed file, or a file that was deleted by hand.
func (l *Log) Newest(ctx context.Context, q Back) (found Found, err error) {
	if l.files == nil {
		return found, errNoFiles
	}
	r := l.newReader(ctx, &q.Filter)
	r.current, r.size = l.files.end()
	r.failsAtGap = true
	err = r.backwards(q.Before, func(lines []byte) (more bool) {
		q.Effort, r.summaryBytes = q.Effort-len(lines)-r.summaryBytes, 0
		for rest, any := lines, r.mayMatch(lines); any && len(rest) > 0; {
			var line []byte
			if rest, line = cutLastLine(rest); !r.mayMatch(line) {
				continue
			}
			if action, outcome := KindOf(line); outcome == OK && q.Routine[action] {
				continue
			}
			q.Effort -= parseCost
			rec, err := Parse(line)
			if err != nil || !q.Match(rec) {
				continue
			}
			if found.Records = append(found.Records, rec); len(found.Records) >= q.Limit {
				found.Next, found.Reached = rec.Seq, rec.Time
				return false
			}
		}
		oldest, err := Parse(lines[:bytes.IndexByte(lines, '\n')])
		if err == nil && q.Effort <= 0 { // a damaged line is no place to continue from
			found.Next, found.Reached = oldest.Seq, oldest.Time
			return false
		}
		return true
	})
	if found.Next == 1 {
		found.Next = 0
	}
	return found, cmp.Or(err, r.damage)
}

// cutLastLine splits whole lines before the last one, and drops its newline.
func cutLastLine(lines []byte) (rest, line []byte) {
	i := bytes.LastIndexByte(lines[:len(lines)-1], '\n') + 1
	return lines[:i], lines[i : len(lines)-1]
}

// tail passes the newest n lines to f, oldest first.
func (r *reader) tail(n int, f func([]byte) error) error {
	var newest [][]byte
	var end uint64 // the sequence number of the last record
	var stopped error
	err := r.backwards(0, func(lines []byte) (more bool) {
		r.noteReached(lines)
		for wanted := end == 0 || r.mayMatch(lines); wanted && len(lines) > 0 && len(newest) < n; {
			var line []byte
			if lines, line = cutLastLine(lines); end == 0 {
				end, _, _ = parsePrefix(line)
			}
			if r.selects(line) {
				newest = append(newest, bytes.Clone(line))
			}
		}
		stopped = r.progress(false)
		return len(newest) < n && stopped == nil
	})
	if err = cmp.Or(err, stopped); err != nil {
		return err
	}
	cursor := cmp.Or(r.cursor, &Cursor{})
	for _, line := range slices.Backward(newest) {
		if seq, _, ok := parsePrefix(line); ok {
			cursor.Sequence = seq
		}
		if err := f(line); err != nil {
			return err
		}
	}
	r.at, r.offset, cursor.Sequence = r.current, r.size, end
	return nil
}

// backwards calls f with blocks of whole lines, the newest block first, until f returns false. If before is not zero,
// it begins below that sequence number.
func (r *reader) backwards(before uint64, f func(lines []byte) (more bool)) error {
	files, err := r.list()
	if err != nil {
		return err
	}
	buf := make([]byte, block)
	for i, first := range slices.Backward(files) {
		if before != 0 && first >= before {
			continue
		}
		if i+1 < len(files) && (before == 0 || files[i+1] <= before) {
			if err := r.noteGapBefore(files, i+1); err != nil {
				return err
			}
		}
		if r.excludesFile(first) {
			if err := cmp.Or(r.ctx.Err(), r.progress(false)); err != nil {
				return err
			}
			continue
		}
		if more, err := r.fileBackwards(first, before, buf, f); err != nil || !more {
			return err
		}
	}
	if len(files) == 0 {
		return nil
	}
	return r.noteGapBefore(files, 0)
}

func (r *reader) fileBackwards(first, before uint64, buf []byte, f func([]byte) bool) (more bool, err error) {
	file, err := openLogFile(r.l.files.path(first))
	if errors.Is(err, fs.ErrNotExist) {
		return true, nil // retention has deleted the file
	}
	if err != nil {
		return true, r.skipDamage(err)
	}
	defer file.Close()
	end := r.size
	if first != r.current {
		if end, err = file.end(); err != nil {
			return false, err
		}
	}
	if before != 0 {
		_, end = bisect(file, end, before, buf)
	}
	extents, err := r.extents(file, 0, end)
	if err != nil {
		return false, err
	}
	for _, e := range slices.Backward(extents) {
		more, err := r.extentBackwards(file, e, before, buf, f)
		if err = r.skipDamage(err); err != nil || !more {
			return false, err
		}
	}
	return true, nil
}

func (r *reader) extentBackwards(file *logFile, e extent, before uint64, buf []byte,
	f func([]byte) bool) (more bool, err error) {
	for end := e.to; end > e.from; {
		if err := r.ctx.Err(); err != nil {
			return false, err
		}
		start := max(e.from, end-block)
		lines := buf[:end-start]
		if _, err := file.ReadAt(lines, start); errors.Is(err, io.EOF) {
			return true, damageError("audit file " + file.name() + " was truncated")
		} else if err != nil {
			return true, readError(file.name(), err)
		}
		if end = e.from; start > e.from { // the next block ends with the first line, which may be cut
			cut := bytes.IndexByte(lines, '\n') + 1
			if cut == 0 || cut > MaxLine {
				return false, errLongLine(file)
			}
			end, lines = start+int64(cut), lines[cut:]
		}
		lines = lines[:bytes.LastIndexByte(lines, '\n')+1]
		for before != 0 && len(lines) > 0 {
			rest, line := cutLastLine(lines)
			if seq, _, ok := parsePrefix(line); ok && seq < before {
				break
			}
			lines = rest
		}
		if len(lines) > 0 && !f(lines) {
			return false, nil
		}
	}
	return true, nil
}

// bisect returns two offsets of lines, at most size. All records before low are below the sequence number, and none
// from end on. Damage only makes it stop early.
func bisect(file io.ReaderAt, size int64, before uint64, buf []byte) (low, end int64) {
	for end = size; end-low > block; {
		middle := (low + end) / 2
		n, _ := file.ReadAt(buf[:2*MaxLine], middle)
		cut, rest, _ := bytes.Cut(buf[:n], []byte{'\n'})
		line, _, _ := bytes.Cut(rest, []byte{'\n'})
		seq, _, ok := parsePrefix(line)
		if !ok {
			break
		}
		if at := middle + int64(len(cut)) + 1; seq >= before {
			end = at
		} else {
			low = at
		}
	}
	return low, end
}

// These texts precede the values of the fields that are read without parsing a line.
const timeField, actionField, outcomeField = `,"time":"`, `,"action":"`, `,"outcome":"`

// KindOf returns the action and the outcome of a line, at a small part of the cost of Parse. No string in a line holds
// a bare quote, so the first match is the record's own field.
func KindOf(line []byte) (Action, Outcome) {
	return Action(fieldOf(line, actionField)), Outcome(fieldOf(line, outcomeField))
}

// fieldOf returns the text from the first occurrence of a field's start up to the next quote.
func fieldOf(line []byte, start string) []byte {
	_, rest, _ := bytes.Cut(line, []byte(start))
	value, _, _ := bytes.Cut(rest, []byte{'"'})
	return value
}

// TimeOf returns the time of a line as cheaply as KindOf returns its kind. That of a damaged line may be zero.
func TimeOf(line string) time.Time {
	_, rest, _ := strings.Cut(line, timeField)
	text, _, _ := strings.Cut(rest, `"`)
	t, _ := time.Parse(time.RFC3339Nano, text)
	return t
}
