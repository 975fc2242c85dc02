package audit

import (
	"bytes"
	"io"
	"time"
)

// This file finds the parts of the log that hold a period, so that a search costs in proportion to its period.
//
// Records are in the order of their writing, which is that of their times unless the clock was set back. So this is a
// binary search that does not take the order for granted. It skips a range only if the records at both of its ends are
// in order, and more than slack away on the same side of the period. A clock that was wrong by years, and was then
// corrected, therefore hides none of the records before or after.

// slack is how far the clock may be set back without a trace in the records that a search samples.
const slack = time.Hour

// sample is a record's place in a file, and its time. A zero time is unknown.
type sample struct {
	line extent
	time time.Time
}

func (f *Filter) hasPeriod() bool { return !f.Since.IsZero() || !f.Until.IsZero() }

func (f *Filter) inPeriod(t time.Time) bool {
	return (f.Since.IsZero() || !t.Before(f.Since)) && (f.Until.IsZero() || t.Before(f.Until))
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
	start := file.extents(0, MaxLine)
	if len(start) == 0 {
		return time.Time{}
	}
	return sampleAt(file, 0, make([]byte, start[0].size())).time
}

// excludedFiles reports for each file whether the period leaves out all of its records.
func (r *reader) excludedFiles(files []uint64) []bool {
	excluded := make([]bool, len(files))
	if !r.filter.hasPeriod() {
		return excluded
	}
	var previous time.Time
	for i, first := range files {
		begins := r.firstRecordTime(first)
		if i > 0 {
			excluded[i-1] = r.filter.excludes(previous, begins)
		}
		previous = begins
	}
	return excluded
}

// timeOfLine is TimeOf for bytes.
func timeOfLine(line []byte) time.Time {
	_, rest, _ := bytes.Cut(line, []byte(`,"time":"`))
	text, _, _ := bytes.Cut(rest, []byte{'"'})
	t, _ := time.Parse(time.RFC3339Nano, string(text))
	return t
}
