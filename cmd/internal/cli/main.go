package cli

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/experimental"

	"countersign.io/countersign/identity"
)

// Main runs a program until it is done, or interrupted, and returns its exit code.
func Main(root *cobra.Command) int {
	// A core file would hold keys and tokens.
	if err := disableCoreFiles(); err != nil {
		fmt.Fprintln(os.Stderr, "cannot disable core dumps:", err)
		return ExitFailure
	}
	enableEscapeSequences()
	experimental.SetDefaultBufferPool(newMessageBuffers()) // it must come before any use of gRPC
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	root.SetContext(ctx)
	stderr := &errorStream{to: os.Stderr}
	stderr.adoptLibraries()
	return execute(root, os.Args[1:], os.Stdout, stderr)
}

// NeedsLinux stands in for a command on another system. It fails with the reason, whatever its arguments are.
func NeedsLinux(name string) *cobra.Command {
	return &cobra.Command{
		Use: name, Short: "Needs Linux", Args: cobra.ArbitraryArgs, DisableFlagParsing: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return fmt.Errorf("%w: %s needs Linux. Run it on a Linux machine or in a container",
				identity.ErrPrecondition, cmd.CommandPath())
		},
	}
}
