package health

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf8"
)

func TestNotifier(t *testing.T) {
	for _, socket := range []string{filepath.Join(t.TempDir(), "s"), fmt.Sprint("@countersign-test-", os.Getpid())} {
		manager, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
		if err != nil {
			t.Fatal(err)
		}
		defer manager.Close()
		n := NewNotifier(socket, slog.New(slog.DiscardHandler))
		n.running = time.Millisecond
		ctx, stop := context.WithCancel(t.Context())
		waiting := errors.New("no leader\nREADY=1")
		stale := errors.New("unavailable: its key: precondition failed: stale")
		answers := []error{waiting, waiting, nil, nil, stale, nil}
		n.Watch(ctx, func() (err error) {
			if len(answers) == 0 {
				stop()
				return nil
			}
			err, answers = answers[0], answers[1:]
			return err
		}, func() []string { return []string{"no backup"} })
		stop()
		n.Ended(nil)
		n.Ended(errors.New("unavailable: writing: unavailable: the disk is full"))
		for _, want := range []string{
			"STATUS=not ready: no leader READY=1\n",
			"STATUS=ready; degraded: no backup\nREADY=1\n",
			"STATUS=not ready: unavailable: its key: stale\n",
			"STATUS=ready; degraded: no backup\n",
			"STATUS=stopping\nSTOPPING=1\n",
			"STATUS=failed: unavailable: writing: the disk is full\n",
		} {
			buf := make([]byte, 4096)
			if err := manager.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
				t.Fatal(err)
			}
			if size, err := manager.Read(buf); err != nil || string(buf[:size]) != want {
				t.Fatalf("got %q, %v; want %q", buf[:size], err, want)
			}
		}
	}
}

func TestNotifierWithoutManager(t *testing.T) {
	none := NewNotifier("", nil)
	none.Watch(t.Context(), nil)
	none.Ended(errors.New("nobody hears it"))

	var log strings.Builder
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	rounds := 0
	NewNotifier(filepath.Join(t.TempDir(), "gone"), slog.New(slog.NewTextHandler(&log, nil))).Watch(ctx, func() error {
		if rounds++; rounds == 2 {
			stop()
		}
		return nil
	})
	if strings.Count(log.String(), "cannot send the readiness notification") != 1 {
		t.Errorf("want one warning: %s", &log)
	}
}

func TestLongStatus(t *testing.T) {
	if line := statusLine("x" + strings.Repeat("ä", 4096)); len(line) > 2*maxStatus || !utf8.ValidString(line) {
		t.Errorf("%d bytes: %q", len(line), line)
	}
}
