//go:build unix

package cli

import "golang.org/x/sys/unix"

func disableCoreFiles() error { return unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}) }

// enableEscapeSequences has nothing to do, because terminals always interpret them.
func enableEscapeSequences() {}
