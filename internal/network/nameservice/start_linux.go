package nameservice

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"

	"golang.org/x/sys/unix"
)

// startWithoutCapabilities starts a program that has none of this process's capabilities. getent loads other people's
// modules and parses answers from the network, and the agent's CAP_SYS_PTRACE would let it look into every process.
//
// Capabilities belong to a thread, and a child inherits those of the thread that starts it. So one thread gives them
// up. It stays locked, which ends it with its goroutine.
func startWithoutCapabilities(cmd *exec.Cmd) error {
	result := make(chan error, 1)
	go func() {
		runtime.LockOSThread()
		if err := dropCapabilities(); err != nil {
			result <- fmt.Errorf("giving up capabilities: %w", err)
			return
		}
		result <- cmd.Start()
	}()
	return <-result
}

func dropCapabilities() error {
	// Without this, root would regain every capability when it executes a program.
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}

	// Other users pass on only their ambient capabilities, and their unit may forbid the system call capset.
	if os.Geteuid() != 0 {
		return unix.Prctl(unix.PR_CAP_AMBIENT, unix.PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0)
	}
	var none [2]unix.CapUserData
	return unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0])
}
