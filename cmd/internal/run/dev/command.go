package dev

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"countersign.io/countersign/cmd/internal/run/program"
	"countersign.io/countersign/internal/task/retry"
)

// RunCommand runs argv once workloads can get identities, and stops the member and the agent after it. It uses free
// ports and a temporary directory, unless d names others. It takes over the process's signals for good, so that none
// interrupts the cleanup. ctx bounds only the time before the command starts. The command's failure is a *exit.Error.
func (d *Domain) RunCommand(ctx context.Context, argv []string, log *slog.Logger) error {
	command, err := program.Find(argv)
	if err != nil {
		return err
	}

	if !signal.Ignored(syscall.SIGHUP) { // a terminal that closes during the start must not leave the directory behind
		var release context.CancelFunc
		ctx, release = signal.NotifyContext(ctx, syscall.SIGHUP)
		defer release()
	}

	if d.Dir == "" {
		if d.Dir, err = temporaryDir(); err != nil {
			return err
		}
		defer removeDir(d.Dir, log)
	}
	for _, address := range []*string{&d.Listen, &d.Health, &d.AgentHealth} {
		*address = cmp.Or(*address, anyPort)
	}

	// An interrupt is meant for the command, which may still need its identity while it shuts down.
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	ready, ended := make(chan []string, 1), make(chan struct{})
	d.Ready = func(_, adminSocket, agentSocket string) { ready <- environment(adminSocket, agentSocket) }
	var failure error
	go func() {
		defer close(ended)
		failure = d.Run(serving, log)
	}()

	var env []string
	select {
	case env = <-ready:
	case <-ended:
	case <-ctx.Done():
	}

	signals := program.CatchSignals()
	if ctx.Err() != nil {
		err = fmt.Errorf("%q was not started: %w", argv[0], context.Cause(ctx))
	} else if env != nil {
		err = command.Run(program.Options{Env: env, Signals: signals, Stop: ended, Log: log, StopLeftovers: true})
	}

	failedFirst := retry.Closed(ended)
	stop()
	<-ended
	if failedFirst {
		return failure
	}
	if failure != nil { // the exit code stays the command's
		log.Error("the development CA did not stop cleanly", "error", failure)
	}
	return err
}

func removeDir(dir string, log *slog.Logger) {
	if err := os.RemoveAll(dir); err != nil {
		log.Error("cannot remove the temporary directory", "error", err)
	}
}

// environment points the command at this CA, and drops the variables that select another cluster. Of two variables
// with the same name, exec.Cmd takes the last.
func environment(adminSocket, agentSocket string) []string {
	env := slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, "COUNTERSIGN_CONTEXT=") || strings.HasPrefix(v, "COUNTERSIGN_MEMBER=")
	})
	return append(env, "SPIFFE_ENDPOINT_SOCKET="+socketURL(agentSocket), "COUNTERSIGN_ADMIN_SOCKET="+adminSocket)
}

func socketURL(path string) string { return (&url.URL{Scheme: "unix", Path: path}).String() }
