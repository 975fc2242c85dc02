package agent

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/loglevel"
)

func TestLevelSocket(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, levelSocket)
	if _, err := AskLevel(t.Context(), dir, "", 0); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("without an agent: %v", err)
	}
	if _, err := AskLevel(t.Context(), "none", "", 0); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("without a state folder: %v", err)
	}
	dead, err := listenForLevel(dir)
	if err != nil {
		t.Fatal(err)
	}
	dead.SetUnlinkOnClose(false)
	dead.Close()
	l, err := listenForLevel(dir)
	if err != nil {
		t.Fatalf("after a crash: %v", err)
	}
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() { serveLevel(ctx, l, loglevel.New(io.Discard, false, slog.LevelInfo), os.Geteuid()); close(done) }()
	defer func() { stop(); <-done }()
	if _, err := listenForLevel(dir); err == nil {
		t.Error("a second agent took the socket")
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
	c, err := net.Dial("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_, _ = io.WriteString(c, `{"level":"`+strings.Repeat("x", 2*maxLevelText))
	if answer, _ := io.ReadAll(c); !strings.Contains(string(answer), "malformed request") {
		t.Errorf("a long request: %s", answer)
	}
	if _, err := AskLevel(ctx, dir, "debug", 0); err == nil {
		t.Error("a level without an end was taken")
	}
	for _, level := range []string{"debug", ""} {
		if s, err := AskLevel(ctx, dir, level, time.Minute); err != nil || s.Level != "debug" || s.Until.IsZero() {
			t.Errorf("%q: %v, %v", level, s, err)
		}
	}
	if !isOperator(0, 7) || !isOperator(7, 7) || isOperator(8, 7) || isOperator(8, 0) {
		t.Error("only root and the agent's user are its operators")
	}
}
