package audit

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// Query holds the parameters of Log.Query.
type Query struct {
	Filter
	Tail   int  // return only this many of the newest records, at most 10,000; 0: all
	Follow bool // keep returning new records
	// Cursor, if set, says where to begin, and Query advances it. With Tail it must be zero at first.
	Cursor *Cursor
	// Progress, if set, is called between lines, whether they match or not. With Follow it is also called with atEnd:
	// whenever all durable records have been passed on, and every half second while none comes. Its error ends the
	// query.
	Progress func(atEnd bool) error
	// Reached, if set, is kept at the time of one of the last records read, for Progress to report.
	Reached *time.Time
}

// Cursor lets one query continue another that was interrupted.
type Cursor struct {
	Sequence uint64 // of the last record that was read, whether it matched or not
	Damaged  bool   // among the lines that were read, one was changed, unreadable or missing
}

var errNoFiles = fmt.Errorf("%w: this member keeps no audit files, because audit.file.off is set. Search the system "+
	"that collects its audit records instead",
	identity.ErrPrecondition)

// MaxTail bounds Query.Tail.
const MaxTail = 10000

// idleInterval is how often Query.Progress is called while no record is written.
const idleInterval = 500 * time.Millisecond

// Query calls f with each matching line of this member's files, in order and without the newline. With Follow it
// continues until ctx ends. It reads only durable records, and a slow f does not block the writer. It skips files that
// retention deletes meanwhile. Damaged lines are passed to f only if the filter has nothing but a period.
//
// It continues after a damaged part of a compressed file, and reports that in the cursor. Without a cursor it returns
// the error at the end, in place of following. With an empty filter it also checks the indexes, for audit verify.
func (l *Log) Query(ctx context.Context, q Query, f func(line []byte) error) error {
	if l.files == nil {
		return errNoFiles
	}
	if q.Tail < 0 || q.Tail > MaxTail {
		return fmt.Errorf("%w: cannot show the newest %d audit records (the limit is %d)",
			identity.ErrInvalid, q.Tail, MaxTail)
	}
	r := l.newReader(ctx, &q.Filter)
	r.cursor, r.onProgress, r.reached = q.Cursor, q.Progress, q.Reached
	if q.Cursor != nil {
		r.after = q.Cursor.Sequence
	}
	r.more = l.durable.Changed()
	r.current, r.size = l.files.end()
	var err error
	if q.Tail > 0 {
		err = r.tail(q.Tail, f)
	} else {
		err = r.all(f)
	}
	if err == nil && q.Follow {
		err = r.follow(f)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return cmp.Or(err, r.damage)
}

// reader reads concurrently with the writer. current and size are the last known end of the durable records.
type reader struct {
	l       *Log
	ctx     context.Context
	filter  *Filter
	more    <-chan struct{} // closed when more records are durable
	current uint64
	size    int64
	at      uint64 // the file in which follow resumes
	offset  int64

	mayMatch   func(lines []byte) bool // the filter's prefilter
	mayHold    func(summary) bool      // its blockFilter
	onProgress func(atEnd bool) error  // nil: nobody asked
	reached    *time.Time              // the same

	summaryBytes int   // how many were searched
	damage       error // the first that was skipped, if there is no cursor
	failsAtGap   bool  // missing files count as such damage

	cursor   *Cursor
	after    uint64            // the cursor's sequence at the start
	previous [sha256.Size]byte // the hash of the line before; zero before the first
}

func (l *Log) newReader(ctx context.Context, f *Filter) *reader {
	return &reader{l: l, ctx: ctx, filter: f, mayMatch: f.prefilter(), mayHold: f.blockFilter()}
}

// extents returns the parts of a range in which a record may match. They include a file's first record, by which the
// caller can tell how far it has come.
func (r *reader) extents(file *logFile, from, to int64) ([]extent, error) {
	var all []extent
	for _, part := range r.filter.narrow(file, extent{from, to}) {
		all = append(all, file.extents(part.from, part.to)...)
	}
	a := file.archive
	if a == nil || r.mayHold == nil {
		return all, nil
	}
	var out []extent
	buf := make([]byte, maxSummary)
	for _, e := range all {
		s, err := a.summaryOf(&a.blocks[a.blockAt(e.from)], buf)
		if err != nil {
			return nil, readError(file.name(), err)
		}
		if r.summaryBytes += len(s); e.from == 0 || r.mayHold(s) {
			out = append(out, e)
		}
	}
	return out, nil
}

// skipDamage notes an error about damage for the caller of the query, and returns any other.
func (r *reader) skipDamage(err error) error {
	if !isDamage(err) {
		return err
	}
	if r.cursor != nil {
		r.cursor.Damaged = true
	} else if r.damage == nil {
		r.damage = err
	}
	return nil
}

func (r *reader) progress(atEnd bool) error {
	if r.onProgress == nil {
		return nil
	}
	return r.onProgress(atEnd)
}

// list returns the files to read, the current one last.
func (r *reader) list() ([]uint64, error) {
	all, err := listFiles(r.l.files.dir)
	if err != nil {
		return nil, err
	}
	all = slices.DeleteFunc(all, func(first uint64) bool { return first > r.current })
	return all, r.noteGapAtEnd()
}

func (r *reader) all(f func([]byte) error) error {
	files, err := r.list()
	if err != nil {
		return err
	}
	for i, first := range files {
		if i+1 < len(files) && files[i+1] <= r.after {
			continue
		}
		if err := r.noteGapBefore(files, i); err != nil {
			return err
		}
		if r.excludesFile(first) {
			clear(r.previous[:])
			err = cmp.Or(r.ctx.Err(), r.progress(false))
		} else {
			err = r.read(first, f)
		}
		if err != nil {
			return err
		}
	}
	r.at, r.offset = r.current, r.size
	return nil
}

// read reads one file: to its end, or the current one as far as it is durable.
func (r *reader) read(first uint64, f func([]byte) error) error {
	limit := int64(-1)
	if first == r.current {
		limit = r.size
	}
	_, err := r.readFrom(first, 0, limit, f)
	return err
}

// readFrom returns the offset that it reached.
func (r *reader) readFrom(first uint64, offset, limit int64, f func([]byte) error) (int64, error) {
	file, err := openLogFile(r.l.files.path(first))
	if errors.Is(err, fs.ErrNotExist) {
		if first <= r.l.retiredUpTo.Load() { // retention has just deleted the file, so the chain's break is no damage
			clear(r.previous[:])
		}
		return offset, nil
	}
	if err != nil {
		return offset, r.skipDamage(err)
	}
	defer file.Close()
	if limit < 0 {
		if limit, err = file.end(); err != nil {
			return offset, err
		}
	}
	if offset == 0 && first <= r.after { // an earlier query has read the beginning
		offset, _ = bisect(file, limit, r.after+1, make([]byte, 2*MaxLine))
	}
	extents, err := r.extents(file, offset, limit)
	if err != nil {
		return offset, err
	}
	for _, e := range extents {
		if e.from != offset {
			clear(r.previous[:]) // the chain cannot be checked across skipped blocks
		}
		if offset, err = r.readExtent(file, e, f); err == nil && file.archive != nil && r.filter.empty() {
			if err = file.archive.checkSummary(e.from); err != nil {
				err = readError(file.name(), err)
			}
		}
		if err := r.skipDamage(err); err != nil {
			return offset, err
		}
	}
	if file.archive != nil && offset != limit {
		clear(r.previous[:])
		offset = limit
	}
	return offset, nil
}

// readExtent returns the offset that it reached.
func (r *reader) readExtent(file *logFile, e extent, f func([]byte) error) (int64, error) {
	if file.archive != nil && r.mayHold != nil {
		return r.searchBlock(file, e, f)
	}
	in := file.lines(e)
	for offset := e.from; ; {
		if r.ctx.Err() != nil {
			return offset, r.ctx.Err()
		}
		line, err := in.ReadSlice('\n')
		switch {
		case errors.Is(err, io.EOF):
			return offset, nil
		case errors.Is(err, bufio.ErrBufferFull):
			return offset, errLongLine(file)
		case err != nil:
			return offset, readError(file.name(), err)
		}
		if (offset-e.from)%block < int64(len(line)) { // parsing every time would take a tenth of a search
			r.noteReached(line)
		}
		offset += int64(len(line))
		if err := r.pass(line[:len(line)-1], f); err != nil {
			return offset, err
		}
		if err := r.progress(false); err != nil {
			return offset, err
		}
	}
}

// searchBlock is readExtent for a block that the index has chosen. Few of its records match, and hashing the others
// would take longer than unpacking them. The search has skipped other blocks anyway, and the block has a checksum. So
// it checks the chain only from each candidate to the next record.
func (r *reader) searchBlock(file *logFile, e extent, f func([]byte) error) (int64, error) {
	a := file.archive
	b := &a.blocks[a.blockAt(e.from)]
	text, err := a.unpack(b)
	var s summary
	if err == nil {
		s, err = a.summaryOf(b, make([]byte, b.summary.size()))
	}
	if err != nil {
		return e.from, readError(file.name(), err)
	}
	r.noteReached(text)
	mayMatch := r.mayMatch
	if !s.mayNamePattern() {
		mayMatch = r.filter.prefilterFor(false)
	}
	offset, afterCandidate := e.from, false
	for line := range bytes.Lines(text[e.from-b.text.from : e.to-b.text.from]) {
		if len(line) > MaxLine {
			return offset, errLongLine(file)
		}
		line, whole := bytes.CutSuffix(line, []byte{'\n'})
		if !whole {
			break
		}
		offset += int64(len(line)) + 1
		candidate := mayMatch(line)
		if candidate || afterCandidate || offset == e.to { // the last line moves the cursor
			if err := r.pass(line, f); err != nil {
				return offset, err
			}
		} else {
			clear(r.previous[:])
		}
		afterCandidate = candidate
	}
	return offset, cmp.Or(r.ctx.Err(), r.progress(false))
}

func errLongLine(file *logFile) error {
	return fmt.Errorf("%w: audit file %s contains a line that is too long to be a record. To check the log, run: "+
		"`countersign audit verify`", identity.ErrInvalid,
		file.name())
}

func (r *reader) noteReached(line []byte) {
	if r.reached != nil {
		*r.reached = timeOfLine(line)
	}
}

func (r *reader) pass(line []byte, f func([]byte) error) error {
	if r.cursor != nil && !r.advance(line) || !r.selects(line) {
		return nil
	}
	return f(line)
}

func (r *reader) selects(line []byte) bool {
	if r.filter.empty() {
		return true
	}
	// The action is near the start of a line, so it is cheaper to test than a name, which may be anywhere.
	if len(r.filter.Actions) > 0 && !r.filter.selectsAction(Action(fieldOf(line, actionField))) {
		return false
	}
	if !r.mayMatch(line) {
		return false
	}
	switch t := timeOfLine(line); {
	case t.IsZero(): // Parse reports the damage
	case r.filter.inPeriod(t) && r.filter.onlyPeriod():
		return true
	case !r.filter.inPeriod(t) && !r.filter.justAfter(t):
		return false
	}
	rec, err := Parse(line)
	if err != nil && r.cursor != nil {
		r.cursor.Damaged = true
	}
	return err == nil && r.filter.Match(rec)
}

// advance checks the hash chain and moves the cursor. It returns false for a line that an earlier query has read.
func (r *reader) advance(line []byte) bool {
	seq, prev, ok := parsePrefix(line)
	if !ok || prev != r.previous && r.previous != [sha256.Size]byte{} {
		r.cursor.Damaged = true
	}
	if r.previous = sha256.Sum256(line); !ok || seq <= r.after {
		return false
	}
	r.cursor.Sequence = seq
	return true
}

// follow streams new records, starting where the initial read ended.
func (r *reader) follow(f func([]byte) error) error {
	var idle <-chan time.Time
	if r.onProgress != nil {
		tick := time.NewTicker(idleInterval)
		defer tick.Stop()
		idle = tick.C
	}
	for r.damage == nil {
		if err := r.progress(true); err != nil {
			return err
		}
		select {
		case <-r.ctx.Done():
			return r.ctx.Err()
		case <-idle:
			continue
		case <-r.more:
		}
		r.more = r.l.durable.Changed()
		r.current, r.size = r.l.files.end()
		files, err := r.list()
		if err != nil {
			return err
		}
		for _, first := range files {
			if first < r.at {
				continue
			}
			from := int64(0)
			if first == r.at {
				from = r.offset
			}
			limit := int64(-1)
			if first == r.current {
				limit = r.size
			}
			end, err := r.readFrom(first, from, limit, f)
			if err != nil {
				return err
			}
			r.at, r.offset = first, end
		}
	}
	return nil
}
