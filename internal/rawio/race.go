//go:build race

package rawio

import "syscall"

// The race detector takes a write and a later read of any descriptor as synchronisation, and tests with a client and a
// server in one process rely on that. Empty calls of package syscall tell it what the raw ones do not.

func beforeSend() { _, _ = syscall.Write(-1, nil) }

func afterReceive(fd uintptr) { _, _ = syscall.Read(int(fd), nil) }
