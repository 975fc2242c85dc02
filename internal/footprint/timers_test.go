package footprint

import (
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestTimersAreCoarseUnlessCgoIsLinked(t *testing.T) {
	slack := func() time.Duration {
		n, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0)
		if err != nil {
			t.Skip("this kernel has no timer slack:", err)
		}
		return time.Duration(n)
	}
	want := timerSlack
	if _, _, errno := syscall.AllThreadsSyscall(unix.SYS_GETPID, 0, 0, 0); errno == unix.ENOTSUP {
		want = slack()
	}
	if CoarsenTimers(); slack() != want {
		t.Errorf("the slack is %v, not %v", slack(), want)
	}
}
