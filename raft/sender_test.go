package raft

import (
	"errors"
	"net"
	"testing"
	"time"
)

// Frames that queue up behind a write go out together, and each sender learns what became of its own.
func TestSenderJoinsFrames(t *testing.T) {
	t.Parallel()
	for _, broken := range []bool{false, true} {
		near, far := net.Pipe()
		defer far.Close()
		s := &sender{conn: near, timeout: patience}
		if err := s.send(frame{payload: make([]byte, maxPayload+1)}); !errors.Is(err, errFrame) {
			t.Fatalf("a frame that is too large: %v", err)
		}
		const frames = 10
		results := make(chan error, frames)
		s.writing.Lock()
		for id := range uint64(frames) {
			go func() { results <- s.send(frame{kind: kindPropose, id: id}) }()
		}
		eventually(t, "all are queued", func() bool { s.mu.Lock(); defer s.mu.Unlock(); return s.count == frames })
		if broken {
			far.Close()
		}
		s.writing.Unlock()
		far.SetReadDeadline(time.Now().Add(patience))
		if n, err := far.Read(make([]byte, 4096)); !broken && n != frames*frameHeader {
			t.Errorf("one write had %d bytes, %v", n, err)
		}
		for range frames {
			if err := <-results; (err != nil) != broken {
				t.Errorf("broken connection %v: %v", broken, err)
			}
		}
	}
}
