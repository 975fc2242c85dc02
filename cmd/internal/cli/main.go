package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"golang.org/x/sys/unix"
)

// Main runs a program until it is done, or interrupted, and returns its exit code.
func Main(run func(ctx context.Context, args []string, stdout, stderr io.Writer) int) int {
	// A core file would hold keys and tokens.
	if err := unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}); err != nil {
		fmt.Fprintln(os.Stderr, "switching off core files:", err)
		return ExitFailure
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	return run(ctx, os.Args[1:], os.Stdout, os.Stderr)
}

// ExitError makes Execute return the exit code of another program.
type ExitError struct {
	Code int
	Err  error // nil: the program has spoken for itself, and nothing is printed
}

func (e *ExitError) Error() string { return fmt.Sprint("exit code ", e.Code) }
