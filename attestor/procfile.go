package attestor

import (
	"bytes"
	"errors"
	"strconv"

	"golang.org/x/sys/unix"
)

// maxProcFile bounds what is read of one file below /proc/PID.
const maxProcFile = 64 << 10

var (
	errStat   = errors.New("parsing /proc/PID/stat: some fields are missing")
	errStatus = errors.New("/proc/PID/status contains no user ID")

	errTooLarge = errors.New("the file is too large")
)

// readProcFile reads a small file of /proc. Unlike os.ReadFile, it does not offer the file to Go's poller, which would
// take more system calls than the reading.
func readProcFile(dir int, name string) ([]byte, error) {
	fd, err := unix.Openat(dir, name, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd)

	buf := make([]byte, 0, 1<<10)
	for {
		if len(buf) == cap(buf) {
			if len(buf) >= maxProcFile {
				return nil, errTooLarge
			}
			buf = append(make([]byte, 0, 4*cap(buf)), buf...)
		}
		n, err := unix.Read(fd, buf[len(buf):cap(buf)])
		switch {
		case errors.Is(err, unix.EINTR):
		case err != nil:
			return nil, err
		case n == 0:
			return buf, nil
		default:
			buf = buf[:len(buf)+n]
		}
	}
}

// parseStartTime gives field 22 of /proc/PID/stat (proc_pid_stat(5)): clock ticks between boot and the
// start of the process.
func parseStartTime(stat []byte) (uint64, error) { return statField(stat, 22) }

// exiting reports whether PF_EXITING (include/linux/sched.h) is set in field 9 of /proc/PID/stat. A process can keep a
// thread in that state for a long time. The flag is never cleared.
func exiting(stat []byte) (bool, error) {
	const pfExiting = 0x4
	flags, err := statField(stat, 9)
	return flags&pfExiting != 0, err
}

// statField gives a number. Field 2 is the program's name in parentheses, which the process chooses: it may hold
// spaces, parentheses and newlines, so fields are counted from the last parenthesis.
func statField(stat []byte, number int) (uint64, error) {
	i := bytes.LastIndexByte(stat, ')')
	if i < 0 {
		return 0, errStat
	}
	at := 2 // the name
	for field := range bytes.FieldsSeq(stat[i+1:]) {
		at++
		if at < number {
			continue
		}
		n, err := strconv.ParseUint(string(field), 10, 64)
		if err != nil {
			return 0, errStat
		}
		return n, nil
	}
	return 0, errStat
}

// parseStatusUID gives the effective user ID of /proc/PID/status (proc_pid_status(5)). The name that the
// process chooses comes first, with newlines escaped.
func parseStatusUID(status []byte) (uint32, error) {
	for line := range bytes.Lines(status) {
		rest, ok := bytes.CutPrefix(line, []byte("Uid:"))
		if !ok {
			continue
		}
		fields := bytes.Fields(rest) // real, effective, saved, file system
		if len(fields) != 4 {
			return 0, errStatus
		}
		n, err := strconv.ParseUint(string(fields[1]), 10, 32)
		if err != nil {
			return 0, errStatus
		}
		return uint32(n), nil
	}
	return 0, errStatus
}
