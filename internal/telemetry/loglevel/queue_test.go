package loglevel

import (
	"bufio"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestLogThatNobodyReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := io.Pipe()
		q := NewQueue(w)
		s := New(q, false, slog.LevelError)
		const lines = 2000
		began := time.Now()
		for i := range lines {
			s.Log.Error("line", "n", i, "text", strings.Repeat("x", 1000))
		}
		if waited := time.Since(began); waited > writeWait {
			t.Errorf("logging waited for %v", waited)
		}
		q.Flush(time.Second) // gives up
		dropped := s.Log.With("a", 1).Handler().(filter).Dropped()
		if dropped == 0 || s.Degraded() == nil {
			t.Fatalf("%d lines were dropped, and the warning is %q", dropped, s.Degraded())
		}
		read := bufio.NewScanner(r)
		for i := range lines - dropped {
			if read.Scan(); !strings.Contains(read.Text(), fmt.Sprintf(" n=%d ", i)) {
				t.Fatalf("line %d is %.80q", i, read.Text())
			}
		}
		if read.Scan(); !strings.Contains(read.Text(), fmt.Sprint("lines=", dropped)) || s.Degraded() != nil {
			t.Errorf("after the gap comes %.200q, and the warning is %q", read.Text(), s.Degraded())
		}
	})
}

func TestLogThatIsRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		s := New(NewQueue(&out), false, slog.LevelInfo)
		s.Log.Info("at once")
		if !strings.Contains(out.String(), "at once") || s.Degraded() != nil {
			t.Errorf("the log is %q, and the warning %q", out.String(), s.Degraded())
		}
	})
}

func TestLogWhoseReaderIsGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := io.Pipe()
		r.Close()
		s := New(NewQueue(w), false, slog.LevelInfo)
		s.Log.Info("lost")
		if dropped, lasting := s.queue.drops(); dropped != 1 || !lasting {
			t.Errorf("dropped %d, lasting %v", dropped, lasting)
		}
	})
}
