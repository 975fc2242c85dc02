package proxy

import (
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// alarm rings at a time of the wall clock, and whenever that clock is set. Go's timers stand still while the machine is
// suspended and ignore a clock that jumps, so with them a connection could outlive its rules.
type alarm struct{ file *os.File }

func newAlarm() (*alarm, error) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_REALTIME, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("creating a timer: %w", err)
	}
	return &alarm{os.NewFile(uintptr(fd), "alarm")}, nil
}

// set replaces the time at which the alarm rings.
func (a *alarm) set(at time.Time) {
	// The deadline is a second timer, for a kernel that does not report a clock that was set back.
	_ = a.file.SetReadDeadline(at)
	raw, err := a.file.SyscallConn()
	if err != nil {
		return
	}
	_ = raw.Control(func(fd uintptr) {
		spec := unix.ItimerSpec{Value: unix.NsecToTimespec(at.UnixNano())}
		if unix.TimerfdSettime(int(fd), unix.TFD_TIMER_ABSTIME|unix.TFD_TIMER_CANCEL_ON_SET, &spec, nil) != nil {
			_ = unix.TimerfdSettime(int(fd), unix.TFD_TIMER_ABSTIME, &spec, nil)
		}
	})
}

// wait returns true when the alarm rings, and false when it is closed.
func (a *alarm) wait() bool {
	var count [8]byte
	_, err := a.file.Read(count[:])
	return !errors.Is(err, os.ErrClosed)
}

func (a *alarm) close() { a.file.Close() }
