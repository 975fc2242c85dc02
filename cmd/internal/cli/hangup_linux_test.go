package cli

import (
	"bufio"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"testing"
)

func TestHangupIsLogged(t *testing.T) {
	r, w := io.Pipe()
	logHangups(slog.New(slog.NewTextHandler(w, nil)))
	defer signal.Reset(syscall.SIGHUP)
	if err := syscall.Kill(os.Getpid(), syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	if line, err := bufio.NewReader(r).ReadString('\n'); !strings.Contains(line, "SIGHUP") {
		t.Errorf("logged %q (%v), want a line about SIGHUP", line, err)
	}
}
