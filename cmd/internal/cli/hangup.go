package cli

import (
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
)

// serviceAnnotation says when a command outlives SIGHUP.
const (
	serviceAnnotation = "service"

	serviceAlways   = "always"
	serviceDetached = "detached"
)

// Service makes SIGHUP harmless to a command, from before its flags and files are read. Hooks send that signal after a
// renewal or a log rotation, and systemd would not restart the service. The command must make a Logger, which logs it.
func Service(cmd *cobra.Command) { annotate(cmd, serviceAnnotation, serviceAlways) }

// ServiceUnlessAtTerminal is Service for a command that acts with a person's credentials. At a terminal, SIGHUP means
// that the person has left, so it ends the command.
func ServiceUnlessAtTerminal(cmd *cobra.Command) { annotate(cmd, serviceAnnotation, serviceDetached) }

// catchHangups does nothing unless the arguments name a Service, and this is the program's own standard error.
func (s *errorStream) catchHangups(root *cobra.Command, args []string) {
	cmd, _, err := root.Find(args)
	if err != nil || cmd.Annotations[serviceAnnotation] == "" || s.to != os.Stderr {
		return
	}
	atTerminal := IsTerminal(os.Stdin) || IsTerminal(os.Stdout) || IsTerminal(os.Stderr)
	if atTerminal && cmd.Annotations[serviceAnnotation] == serviceDetached {
		return
	}
	s.hangups = make(chan os.Signal, 1)
	signal.Notify(s.hangups, syscall.SIGHUP)
}

// logHangups also logs one that came before there was a logger.
func (s *errorStream) logHangups(log *slog.Logger) {
	if s.hangups == nil {
		return
	}
	go func() {
		for range s.hangups {
			log.Warn("ignoring SIGHUP; restart the process to load a changed configuration")
		}
	}()
}
