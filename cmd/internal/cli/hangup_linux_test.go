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
