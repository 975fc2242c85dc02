package loglevel

import (
	"bytes"
	"io"
	"sync"
	"time"
)

const (
	// maxQueued bounds the bytes that wait for the reader of the log.
	maxQueued = 1 << 20
	// writeWait is how long a line that finds the queue empty waits to be written. So a crash loses no line while the
	// reader keeps up.
	writeWait = 10 * time.Millisecond
)

// Queue is a writer that does not wait for its reader. It keeps the order of writes, and drops those that do not fit.
// It is safe for concurrent use.
type Queue struct {
	to io.Writer

	mu       sync.Mutex
	lines    [][]byte
	size     int           // of lines, and of the one that is being written
	empty    chan struct{} // closed once all is written; nil while no goroutine writes
	dropped  uint64
	reported uint64 // of dropped
	report   func(dropped uint64)
}

// NewQueue returns a Queue in front of w.
func NewQueue(w io.Writer) *Queue { return &Queue{to: w} }

// Write never fails.
func (q *Queue) Write(line []byte) (int, error) {
	if empty := q.add(line); empty != nil {
		await(empty, writeWait)
	}
	return len(line), nil
}

// add returns the channel to wait on, if the queue was empty.
func (q *Queue) add(line []byte) <-chan struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.size > 0 && q.size+len(line) > maxQueued {
		q.dropped++
		return nil
	}
	q.lines, q.size = append(q.lines, bytes.Clone(line)), q.size+len(line)
	if q.empty != nil {
		return nil
	}
	q.empty = make(chan struct{})
	go q.drain()
	return q.empty
}

// drain writes until the queue is empty. After a gap it reports how many lines are missing.
func (q *Queue) drain() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.lines) > 0 {
		line := q.lines[0]
		q.lines[0], q.lines = nil, q.lines[1:]
		q.mu.Unlock()
		_, err := q.to.Write(line)
		q.mu.Lock()
		if q.size -= len(line); err != nil {
			q.dropped++
		} else if missing, report := q.dropped-q.reported, q.report; missing > 0 && q.size == 0 && report != nil {
			q.reported = q.dropped
			q.mu.Unlock()
			report(missing)
			q.mu.Lock()
		}
	}
	close(q.empty)
	q.empty = nil
}

// Flush waits until all is written, or for as long as limit.
func (q *Queue) Flush(limit time.Duration) {
	q.mu.Lock()
	empty := q.empty
	q.mu.Unlock()
	if empty != nil {
		await(empty, limit)
	}
}

func await(done <-chan struct{}, limit time.Duration) {
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case <-done:
	case <-timer.C:
	}
}

// reportWith sets the function that is told of a gap once the reader has caught up.
func (q *Queue) reportWith(report func(dropped uint64)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.report = report
}

// drops returns how many lines were dropped in all, and whether the reader has yet to catch up. q may be nil.
func (q *Queue) drops() (total uint64, lasting bool) {
	if q == nil {
		return 0, false
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.dropped, q.dropped > q.reported
}
