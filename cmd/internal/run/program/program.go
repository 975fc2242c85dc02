package program

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/exit"
)

// The exit codes of a shell.
const (
	exitCannotRun = 126
	exitNotFound  = 127
	exitSignal    = 128 // plus the signal's number
)

const lastSignal = 64

var (
	// The program gets all signals but these. They cannot be caught, concern this process, or belong to Go's runtime.
	ownSignals = []syscall.Signal{
		unix.SIGKILL, unix.SIGSTOP, unix.SIGCHLD, unix.SIGPIPE, unix.SIGURG, unix.SIGPROF, 32, 33, 34,
	}
	stopSignals = []os.Signal{unix.SIGTSTP, unix.SIGTTIN, unix.SIGTTOU}
	// People and supervisors end a program with these.
	endSignals = []os.Signal{unix.SIGTERM, unix.SIGINT, unix.SIGQUIT}
	// A terminal sends these to its whole foreground group.
	terminalSignals = []os.Signal{unix.SIGINT, unix.SIGQUIT, unix.SIGWINCH, unix.SIGTSTP}
)

// lookPath finds a program as execvp does. Unlike exec.LookPath it follows a relative PATH, and has a default.
func lookPath(name string) (string, error) {
	if name == "" || strings.Contains(name, "/") {
		return exec.LookPath(name)
	}
	dirs, ok := os.LookupEnv("PATH")
	if !ok {
		dirs = "/bin:/usr/bin"
	}
	var failure error = &exec.Error{Name: name, Err: exec.ErrNotFound}
	for dir := range strings.SplitSeq(dirs, ":") {
		dir = cmp.Or(dir, ".")
		path, err := exec.LookPath(dir + "/" + name)
		if err == nil {
			return path, nil
		}
		if _, statErr := os.Stat(dir + "/" + name); statErr == nil {
			failure = err
		}
	}
	return "", failure
}

func startError(err error) error {
	code := exitCannotRun
	if errors.Is(err, exec.ErrNotFound) || errors.Is(err, fs.ErrNotExist) {
		code = exitNotFound
	}
	return &exit.Error{Code: code, Err: err}
}

// sigaction is the kernel's struct, which begins with the handler. The zero value is the default action.
type sigaction [8]uintptr

// swapAction returns a signal's action, and sets the next one unless that is nil. Package os/signal can neither tell
// whether a signal that it has handled was ignored before, nor restore the default action of a stop signal.
func swapAction(sig syscall.Signal, next *sigaction) (old sigaction) {
	_, _, _ = unix.RawSyscall6(unix.SYS_RT_SIGACTION, uintptr(sig), uintptr(unsafe.Pointer(next)),
		uintptr(unsafe.Pointer(&old)), lastSignal/8, 0, 0) // it fails only for an invalid signal
	return old
}

// catchSignals delivers the program's signals. Until the program has started, those that are ignored must stay so,
// because it inherits that. Afterwards it may install a handler for them.
func catchSignals(signals chan<- os.Signal, started bool) {
	const ignore = 1 // SIG_IGN
	for sig := syscall.Signal(1); sig <= lastSignal; sig++ {
		if sig == unix.SIGINT && !started {
			signal.Reset(sig) // main has caught it, even if it was ignored
		}
		// A write to the terminal that raises SIGTTOU would be repeated for ever if we caught it.
		early := sig != unix.SIGTTOU && swapAction(sig, nil)[0] != ignore
		if !slices.Contains(ownSignals, sig) && (started || early) {
			signal.Notify(signals, sig)
		}
	}
	signal.Notify(signals, unix.SIGPIPE) // a log that nobody reads must not kill the program
}

// child is the program that exec runs.
//
// It takes our place in the process group, so that pipelines and job control work as without us, and we leave that
// group. A signal to the group then reaches the program once, and we can pass on every signal that we get. A session's
// leader cannot leave. If it has a terminal, it gives that to the program in a new group, and else they share one.
type child struct {
	pid      int
	group    int            // ours at the start
	terminal int            // the controlling terminal, or -1
	stop     syscall.Signal // by which it is stopped; 0: it runs
	asked    bool           // we have passed on a signal that may stop it
}

// runProgram runs a program to its end and passes signals on. It stops the program and its descendants when stop
// delivers a schedule. If the program dies of one of the orders, its descendants are stopped too.
func runProgram(path string, argv, env []string, signals chan os.Signal, orders <-chan os.Signal,
	stop <-chan stopSchedule, interrupted func(), log *slog.Logger) error {
	notify, err := listenNotify(log)
	if err != nil {
		return err
	}
	if notify != nil {
		defer notify.close()
		env = append(env, notify.variable())
	}
	path, argv = withOwnPID(path, argv)
	runtime.LockOSThread() // the kernel sends the death signal when the thread that forked ends
	defer runtime.UnlockOSThread()
	children := make(chan os.Signal, 1)
	signal.Notify(children, unix.SIGCHLD)
	defer signal.Stop(children)
	p := &child{group: unix.Getpgrp(), terminal: -1}
	if fd, err := unix.Open("/dev/tty", unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0); err == nil {
		p.terminal = fd
		defer unix.Close(fd)
	}
	tree := newProcessTree(log)
	foreground := leadsSession() && p.isForeground(p.group)
	err = p.start(path, argv, env, foreground)
	if errors.Is(err, unix.ENOEXEC) { // a script without #!
		err = p.start(shell, append([]string{shell, path}, argv[1:]...), env, foreground)
	}
	if err != nil {
		return startError(err)
	}
	catchSignals(signals, true)
	closeActivated()
	if notify != nil {
		notify.start(p.pid)
	}
	if p.terminal >= 0 {
		signal.Ignore(unix.SIGTTOU) // we log from outside the foreground group
	}
	p.leaveGroup()
	defer p.joinGroup() // so that an interrupt ends the drain
	var ordered os.Signal
	for {
		select {
		case <-children:
			ended, err := p.follow(signals)
			if !ended {
				continue
			}
			if !tree.stopping() && diedOf(err, ordered) {
				log.Warn("the signal of --on-change ended the program. If it should reload instead, it must handle "+
					"that signal, and a start script must run it with the shell's \"exec\"", "signal", ordered.String())
				tree.beginStop(defaultSchedule)
			}
			if tree.stopping() {
				tree.await(signals)
			}
			return err
		case ordered = <-orders:
			p.signal(ordered)
		case schedule := <-stop:
			tree.beginStop(schedule)
			p.signal(unix.SIGTERM)
		case <-tree.terminateDue:
			tree.terminate(tree.without(p))
		case <-tree.killDue:
			p.signal(unix.SIGKILL)
			signalAll(tree.without(p), unix.SIGKILL)
		case sig := <-signals:
			if interrupted != nil && slices.Contains(endSignals, sig) {
				interrupted()
			}
			p.asked = slices.Contains(stopSignals, sig) || p.asked && sig != unix.SIGCONT
			// If we could not leave the group, the program has had the terminal's signals. Many programs take a second
			// interrupt as the order to quit without cleaning up.
			duplicate := slices.Contains(terminalSignals, sig) && p.inForeground() && p.isForeground(unix.Getpgrp())
			if sig != unix.SIGPIPE && !duplicate {
				p.signal(sig)
			}
		}
	}
}

// diedOf reports whether the program's exit code stands for sig, which may be nil.
func diedOf(result error, sig os.Signal) bool {
	var failure *exit.Error
	number, ok := sig.(syscall.Signal)
	return ok && errors.As(result, &failure) && failure.Code == exitSignal+int(number)
}

func leadsSession() bool {
	session, err := unix.Getsid(0)
	return err == nil && session == os.Getpid()
}

func (p *child) start(path string, argv, env []string, foreground bool) error {
	cmd := &exec.Cmd{Path: path, Args: argv, Env: env, Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: unix.SIGKILL}
	if foreground {
		cmd.SysProcAttr.Foreground, cmd.SysProcAttr.Ctty = true, p.terminal
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	p.pid = cmd.Process.Pid
	_ = cmd.Process.Release() // collect waits for it, and until then its ID is not used again
	return nil
}

func (p *child) signal(sig os.Signal) {
	if number, ok := sig.(syscall.Signal); ok {
		_ = unix.Kill(p.pid, number) // it may have become another user's
	}
}

func (p *child) isForeground(group int) bool {
	foreground, err := unix.IoctlGetUint32(p.terminal, unix.TIOCGPGRP)
	return err == nil && int(foreground) == group
}

func (p *child) inForeground() bool {
	group, err := unix.Getpgid(p.pid)
	return err == nil && p.isForeground(group)
}

func (p *child) joinGroup() { _ = unix.Setpgid(0, p.group) } // we may never have left it, or it is gone

// leaveGroup moves this process into a group of its own. If that fails, the program gets some signals twice.
func (p *child) leaveGroup() {
	switch {
	case leadsSession():
	case p.group != os.Getpid():
		_ = unix.Setpgid(0, 0)
	default: // our ID names the program's group, so a child must found the new one, and is killed before it does more
		// The child inherits this thread's mask. If a signal to the old group stopped it, Start would never return.
		var stops, mask unix.Sigset_t
		stops.Val[0] = 1<<(unix.SIGTSTP-1) | 1<<(unix.SIGTTIN-1) | 1<<(unix.SIGTTOU-1)
		if unix.PthreadSigmask(unix.SIG_BLOCK, &stops, &mask) != nil {
			return
		}
		defer func() { _ = unix.PthreadSigmask(unix.SIG_SETMASK, &mask, nil) }() // it has just worked
		founder := exec.Command("/proc/self/exe", "--version")
		founder.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		if founder.Start() == nil {
			_ = founder.Process.Kill()
			_ = unix.Setpgid(0, founder.Process.Pid)
			_ = founder.Wait()
		}
	}
}

// follow takes the program's changes of state. If job control has stopped it, we stop too, because we are the process
// that the shell waits for. A stop by others, such as a debugger, leaves the proxy running.
func (p *child) follow(signals chan os.Signal) (ended bool, err error) {
	for {
		var stopped bool
		if stopped, ended, err = p.collect(); ended || !stopped {
			return ended, err
		}
		byTerminal := p.terminal >= 0 && (p.stop != unix.SIGSTOP || p.inForeground())
		if !byTerminal && !p.asked {
			return false, nil
		}
		p.joinGroup() // which the shell will continue
		if _, ended, err = p.collect(); ended {
			return true, err
		}
		stop := p.stop
		if stop == unix.SIGSTOP {
			suspend(unix.SIGTSTP)
		} else if stop != 0 {
			suspend(stop)
			// Either we were continued, or the kernel has ignored the signal, because no shell could continue the
			// group. Then it would have ignored the program's too, had we not been its parent.
			if group, err := unix.Getpgid(p.pid); err == nil && group > 1 && !p.asked {
				_ = unix.Kill(-group, unix.SIGCONT)
			} else {
				p.signal(unix.SIGCONT)
			}
		}
		p.asked = false
		p.leaveGroup()
		dropStops(signals)
	}
}

// dropStops discards the stop signals that wait to be passed on, as the kernel does when a process is continued. They
// would stop the program a second time.
func dropStops(signals chan os.Signal) {
	flush := make(chan os.Signal, 1)
	signal.Notify(flush, unix.SIGCHLD)
	signal.Stop(flush) // it returns when every signal that was caught is in its channels
	for range len(signals) {
		if sig := <-signals; !slices.Contains(stopSignals, sig) {
			select {
			case signals <- sig:
			default:
			}
		}
	}
}

// suspend takes a stop signal's default action, and returns when this process runs again.
func suspend(sig syscall.Signal) {
	old := swapAction(sig, &sigaction{})
	_ = unix.Tgkill(os.Getpid(), unix.Gettid(), sig)
	swapAction(sig, &old)
}

// collect reports whether the program has just been stopped, or has ended. It also collects the orphans that this
// process has adopted.
func (p *child) collect() (stopped, ended bool, _ error) {
	for {
		var status unix.WaitStatus
		switch pid, err := unix.Wait4(-1, &status, unix.WNOHANG|unix.WUNTRACED|unix.WCONTINUED, nil); {
		case err != nil && !errors.Is(err, unix.EINTR):
			return false, true, fmt.Errorf("waiting for the program: %w", err)
		case pid == 0:
			return stopped, false, nil
		case pid != p.pid:
		case status.Continued():
			stopped, p.stop = false, 0
		case status&0xff == 0x7f: // WIFSTOPPED
			stopped, p.stop = true, syscall.Signal(status>>8&0xff)
		case status.Signaled():
			return false, true, &exit.Error{Code: exitSignal + int(status.Signal())}
		case status.ExitStatus() != 0:
			return false, true, &exit.Error{Code: status.ExitStatus()}
		default:
			return false, true, nil
		}
	}
}
