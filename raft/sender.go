package raft

import (
	"net"
	"sync"
	"time"
)

// readBuffer takes what a sender has joined in one TLS record.
const readBuffer = 16 << 10

// sender writes the frames of many goroutines to one connection. Frames that are ready together go in one write.
type sender struct {
	conn    net.Conn
	timeout time.Duration // of a write

	mu     sync.Mutex
	queued []byte
	count  uint64 // of the frames that were ever queued

	writing sync.Mutex // taken before mu; guards the following
	written uint64     // how many frames are out
	err     error      // after a failed write the peer cannot find the next frame
}

// send returns once the frame is written. After an error the peer may or may not have it.
func (s *sender) send(f frame) error {
	own, err := s.queue(f)
	if err != nil {
		return err
	}
	return s.flush(own)
}

// queue adds a frame to the next write, and returns its number.
func (s *sender) queue(f frame) (uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	queued, err := appendFrame(s.queued, f)
	if err != nil {
		return 0, err
	}
	s.queued = queued
	s.count++
	return s.count, nil
}

// flush returns once the frames up to that number are written.
func (s *sender) flush(own uint64) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	if s.written >= own {
		return nil
	}
	s.mu.Lock()
	b, count := s.queued, s.count
	s.queued = nil
	s.mu.Unlock()
	for len(b) > 0 && s.err == nil {
		part := min(len(b), frameHeader+maxPayload) // the timeout is meant for one frame
		_ = s.conn.SetWriteDeadline(time.Now().Add(s.timeout + drainTime(int64(part))))
		_, s.err = s.conn.Write(b[:part]) // it also fails if the deadline could not be set
		b = b[part:]
	}
	if s.err == nil {
		s.written = count
	}
	return s.err
}
