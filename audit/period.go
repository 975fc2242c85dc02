package audit

import (
	"bytes"
	"io"
	"time"
)

// This file finds the parts of the log that hold a period, so that a search costs in proportion to its period.
//
// Records are in the order of their writing, which is that of their times unless the clock was set back. The writer
// then begins a new file (order.go), so a binary search works within a file, but no file says anything about the next.
// A stored file may still be out of order, so a range is skipped only if the records at both of its ends are in order.

// sample is a record's place in a file, and its time. A zero time is unknown.
type sample struct {
	line extent
	time time.Time
}

func (f *Filter) hasPeriod() bool { return !f.Since.IsZero() || !f.Until.IsZero() }

func (f *Filter) inPeriod(t time.Time) bool {
	return (f.Since.IsZero() || !t.Before(f.Since)) && (f.Until.IsZero() || t.Before(f.Until))
}

// justAfter reports whether a time is after the period, but within the slack that a search reads anyway.
func (f *Filter) justAfter(t time.Time) bool {
	return !f.Until.IsZero() && !t.Before(f.Until) && t.Before(f.Until.Add(slack))
}

// reportedLate reports whether a record from after the period counts connections or rereads from within it. Agents
// report those a minute or two later.
func (f *Filter) reportedLate(r *Record) bool {
	if !f.justAfter(r.Time) {
		return false
	}
	first, noFirst := time.Parse(time.RFC3339, r.Details.Get("first"))
	last, noLast := time.Parse(time.RFC3339, r.Details.Get("last"))
	return noFirst == nil && noLast == nil && first.Before(f.Until) && !last.Before(f.Since)
}

// excludes reports whether the period leaves out all records between two with these times.
func (f *Filter) excludes(first, next time.Time) bool {
	if first.IsZero() || next.IsZero() || next.Before(first) {
		return false
	}
	tooEarly := !f.Since.IsZero() && next.Add(slack).Before(f.Since)
	tooLate := !f.Until.IsZero() && first.After(f.Until.Add(slack))
	return tooEarly || tooLate
}

// narrow returns the parts of a range of whole lines that may hold records of the period. They always include the
// range's first and last lines, from which a reader learns how far it has come.
func (f *Filter) narrow(file io.ReaderAt, whole extent) []extent {
	if !f.hasPeriod() || whole.size() <= block {
		return []extent{whole}
	}
	buf := make([]byte, 2*MaxLine)
	first := sampleAt(file, whole.from, buf)
	if first.time.IsZero() {
		return []extent{whole}
	}

	parts := []extent{first.line}
	var search func(from, to sample)
	search = func(from, to sample) {
		if f.excludes(from.time, to.time) {
			return
		}
		part := extent{max(from.line.from, first.line.to), to.line.from}
		isInside := !to.time.IsZero() && f.inPeriod(from.time) && f.inPeriod(to.time)
		if part.size() > block && !isInside {
			if middle := sampleAt(file, (part.from+part.to)/2, buf); !middle.time.IsZero() {
				search(from, middle)
				search(middle, to)
				return
			}
		}

		if last := &parts[len(parts)-1]; last.to == part.from {
			last.to = part.to
		} else {
			parts = append(parts, part)
		}
	}
	search(first, sample{line: extent{whole.to, whole.to}})
	return parts
}

// sampleAt returns the first record that begins at an offset or after it. It does not report damage or an error of the
// disk, because the search then reads that part, and finds them there.
func sampleAt(file io.ReaderAt, offset int64, buf []byte) sample {
	start := max(0, offset-1) // the newline before the record
	n, _ := file.ReadAt(buf, start)
	text := buf[:n]
	if offset > 0 {
		skipped, rest, _ := bytes.Cut(text, []byte{'\n'})
		start, text = start+int64(len(skipped))+1, rest
	}

	line, _, isWhole := bytes.Cut(text, []byte{'\n'})
	record, err := Parse(line)
	if err != nil || !isWhole {
		return sample{}
	}
	return sample{extent{start, start + int64(len(line)) + 1}, record.Time}
}

// firstRecordTime returns the time of a file's first record, or zero if that cannot be read.
func (r *reader) firstRecordTime(first uint64) time.Time {
	file, err := openLogFile(r.l.files.path(first))
	if err != nil {
		return time.Time{}
	}
	defer file.Close()
	return file.firstTime()
}

// excludesFile reports whether the period leaves out all records of a full file.
func (r *reader) excludesFile(first uint64) bool {
	if !r.filter.hasPeriod() || first == r.current {
		return false
	}
	file, err := openLogFile(r.l.files.path(first))
	if err != nil {
		return false
	}
	defer file.Close()
	return r.filter.excludes(file.firstTime(), file.lastTime())
}

// firstTime returns the time of the first record, or zero if that cannot be read.
func (f *logFile) firstTime() time.Time {
	start := f.extents(0, MaxLine)
	if len(start) == 0 {
		return time.Time{}
	}
	return sampleAt(f, 0, make([]byte, start[0].size())).time
}

// lastTime is like firstTime for the last record.
func (f *logFile) lastTime() time.Time {
	end, err := f.end()
	if err != nil || end == 0 {
		return time.Time{}
	}
	parts := f.extents(max(0, end-MaxLine), end)
	last := parts[len(parts)-1]
	lines := make([]byte, last.size())
	if _, err := f.ReadAt(lines, last.from); err != nil {
		return time.Time{}
	}

	_, line := cutLastLine(lines)
	record, err := Parse(line)
	if err != nil {
		return time.Time{}
	}
	return record.Time
}

// timeOfLine is TimeOf for bytes.
func timeOfLine(line []byte) time.Time {
	t, _ := time.Parse(time.RFC3339Nano, string(fieldOf(line, timeField)))
	return t
}
