package program

import (
	"bytes"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// systemd speaks to the process that it started, and under exec the program is a child of that one. Naming the child
// by MAINPID would hide its exit code and ours. So exec stays the main process, and passes both protocols on.

const (
	shell         = "/bin/sh"
	bash          = "/bin/bash"
	firstListenFD = 3
	notifyTimeout = 5 * time.Second
	maxNotice     = 4096 // systemd reads no more
	maxNoticeFDs  = 253  // the kernel's SCM_MAX_FD
)

func namesUs(variable string) bool { return os.Getenv(variable) == strconv.Itoa(os.Getpid()) }

// withOwnPID returns a command that finds its own process ID where systemd has put ours. Go cannot set a variable
// between fork and exec, so a shell does, and then becomes the program.
func withOwnPID(path string, argv []string) (string, []string) {
	script := ""
	if namesUs("LISTEN_PID") {
		script += "LISTEN_PID=$$; unset LISTEN_PIDFDID; "
	}
	if namesUs("WATCHDOG_PID") {
		script += "WATCHDOG_PID=$$; "
	}
	if script == "" || unix.Access(shell, unix.X_OK) != nil {
		return path, argv
	}
	path = shell
	if unix.Access(bash, unix.X_OK) == nil { // dash drops variables such as a.b. Named sh, bash reads no start-up file.
		path = bash
	}
	return path, append([]string{shell, "-c", script + `exec "$@"`, shell}, argv...)
}

// closeActivated closes our copies of the sockets that the program has inherited, so that they end when it closes them.
func closeActivated() {
	count, err := strconv.ParseUint(os.Getenv("LISTEN_FDS"), 10, 16)
	if err != nil || !namesUs("LISTEN_PID") {
		return
	}
	for fd := firstListenFD; fd < firstListenFD+int(count); fd++ {
		flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0)
		if err == nil && flags&unix.FD_CLOEXEC == 0 { // what this process has opened has the flag
			_ = unix.Close(fd)
		}
	}
}

// notifyRelay takes the messages of sd_notify(3) from the service's processes, and sends them to systemd as ours.
type notifyRelay struct {
	conn    *net.UnixConn
	manager *net.UnixAddr
	log     *slog.Logger
	running chan struct{} // nil: not started
}

// listenNotify returns nil if no service manager listens.
func listenNotify(log *slog.Logger) (*notifyRelay, error) {
	manager := os.Getenv("NOTIFY_SOCKET")
	if !strings.HasPrefix(manager, "/") && !strings.HasPrefix(manager, "@") {
		return nil, nil
	}
	// The kernel picks an abstract name, so the unit needs no writable folder.
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Net: "unixgram"})
	if err != nil {
		return nil, fmt.Errorf("opening the program's NOTIFY_SOCKET: %w", err)
	}
	raw, err := conn.SyscallConn()
	if err == nil {
		// Control fails only on a closed socket.
		_ = raw.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_PASSCRED, 1) })
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("opening the program's NOTIFY_SOCKET: %w", err)
	}
	return &notifyRelay{conn: conn, manager: &net.UnixAddr{Name: manager, Net: "unixgram"}, log: log}, nil
}

func (r *notifyRelay) variable() string { return "NOTIFY_SOCKET=" + r.conn.LocalAddr().String() }

func (r *notifyRelay) start(program int) {
	r.running = make(chan struct{})
	go func() {
		defer close(r.running)
		r.run(program)
	}()
}

// run ends at a message from the relay's own socket. Our process ID is not enough to recognise that message, because
// systemd-notify sends in the name of its parent.
func (r *notifyRelay) run(program int) {
	text := make([]byte, maxNotice)
	control := make([]byte, unix.CmsgSpace(unix.SizeofUcred)+unix.CmsgSpace(4*maxNoticeFDs))
	for {
		n, controlLen, flags, from, err := r.conn.ReadMsgUnix(text, control)
		if err != nil {
			return
		}
		sender, files := parseControl(control[:controlLen])
		inOurName := sender == os.Getpid()
		if inOurName && from != nil && from.Name == r.conn.LocalAddr().String() {
			return
		}
		ofService := inOurName || sender == program || inOurCgroup(sender) // anybody can send to an abstract name
		if ofService && flags&(unix.MSG_TRUNC|unix.MSG_CTRUNC) == 0 {
			if err := r.send(r.manager, withoutMainPID(text[:n]), files); err != nil {
				r.log.Warn("could not forward the program's sd_notify message to the service manager", "error", err)
			}
		}
		for _, fd := range files {
			_ = unix.Close(fd)
		}
	}
}

func (r *notifyRelay) send(to *net.UnixAddr, text []byte, files []int) error {
	if len(text) == 0 {
		return nil
	}
	var rights []byte
	if len(files) > 0 {
		rights = unix.UnixRights(files...)
	}
	if err := r.conn.SetWriteDeadline(time.Now().Add(notifyTimeout)); err != nil {
		return err
	}
	_, _, err := r.conn.WriteMsgUnix(text, rights, to)
	return err
}

// close first passes on what the program said before it ended.
func (r *notifyRelay) close() {
	self := &net.UnixAddr{Name: r.conn.LocalAddr().String(), Net: "unixgram"}
	if r.running != nil && r.send(self, []byte("end"), nil) == nil {
		<-r.running
	}
	r.conn.Close()
}

func parseControl(control []byte) (sender int, files []int) {
	messages, _ := unix.ParseSocketControlMessage(control) // the kernel wrote them
	for _, m := range messages {
		if cred, err := unix.ParseUnixCredentials(&m); err == nil {
			sender = int(cred.Pid)
		} else if fds, err := unix.ParseUnixRights(&m); err == nil {
			files = append(files, fds...)
		}
	}
	return sender, files
}

func inOurCgroup(pid int) bool {
	ours, ourErr := os.ReadFile("/proc/self/cgroup")
	theirs, theirErr := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", pid))
	return ourErr == nil && theirErr == nil && bytes.Equal(ours, theirs)
}

// withoutMainPID drops the lines by which servers such as Apache and HAProxy name themselves as the main process.
func withoutMainPID(text []byte) []byte {
	namesMain := func(line []byte) bool { return bytes.HasPrefix(line, []byte("MAINPID")) }
	return bytes.Join(slices.DeleteFunc(slices.Collect(bytes.Lines(text)), namesMain), nil)
}
