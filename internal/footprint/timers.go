package footprint

import (
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// timerSlack is how much later than asked the kernel may end a thread's sleep. Its default is 50 microseconds.
const timerSlack = time.Millisecond

// CoarsenTimers lets the process's timers be up to a millisecond late. The runtime wakes its monitor thread at the
// first system call after an idle moment, and the monitor then naps for 20 microseconds at a time until all is idle
// again. That was a quarter of the cost of a small call. With longer naps, calls in close succession share one wake-up.
//
// Call it before the process serves anybody: it stops the world until every thread has taken a signal, which a thread
// that waits for a caller's file system would not. Child processes inherit the slack. A build with cgo, or a kernel
// that refuses, keeps the default.
func CoarsenTimers() {
	_, _, _ = syscall.AllThreadsSyscall(unix.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(timerSlack), 0)
}
