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

	"github.com/spf13/cobra"
)

func TestHangupBeforeTheLoggerIsLogged(t *testing.T) {
	root, run := &cobra.Command{Use: "p"}, &cobra.Command{Use: "run"}
	root.AddCommand(run, &cobra.Command{Use: "list"})
	Service(run)
	stderr := &errorStream{to: os.Stderr}
	stderr.catchHangups(root, []string{"list"})
	if stderr.hangups != nil {
		t.Fatal("a command that is no service catches SIGHUP, want it to end with its terminal")
	}
	stderr.catchHangups(root, []string{"run", "-c", "file"})
	defer signal.Reset(syscall.SIGHUP)
	if err := syscall.Kill(os.Getpid(), syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	r, w := io.Pipe()
	stderr.logHangups(slog.New(slog.NewTextHandler(w, nil)))
	if line, err := bufio.NewReader(r).ReadString('\n'); !strings.Contains(line, "SIGHUP") {
		t.Errorf("logged %q (%v), want a line about SIGHUP", line, err)
	}
}

func TestPersonsCommandEndsWithItsTerminal(t *testing.T) {
	root, run, console := &cobra.Command{Use: "p"}, &cobra.Command{Use: "run"}, &cobra.Command{Use: "console"}
	root.AddCommand(run, console)
	Service(run)
	ServiceUnlessAtTerminal(console)
	defer signal.Reset(syscall.SIGHUP)
	for _, c := range []struct {
		command, streams string
		outlives         bool
	}{
		{"console", "/dev/ptmx", false},
		{"console", os.DevNull, true},
		{"run", "/dev/ptmx", true},
	} {
		f, err := os.OpenFile(c.streams, os.O_RDWR|syscall.O_NOCTTY, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		stdin, stdout, stderr := os.Stdin, os.Stdout, os.Stderr
		os.Stdin, os.Stdout, os.Stderr = f, f, f
		stream := &errorStream{to: f}
		stream.catchHangups(root, []string{c.command})
		os.Stdin, os.Stdout, os.Stderr = stdin, stdout, stderr
		if got := stream.hangups != nil; got != c.outlives {
			t.Errorf("%s on %s outlives SIGHUP: %t, want %t", c.command, c.streams, got, c.outlives)
		}
	}
}
