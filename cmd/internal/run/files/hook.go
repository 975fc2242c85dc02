package files

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/workloadapi/files"
)

const maxOutput = 2048 // bytes of a failed command's output that are logged

// errNoProcess means that the program has left its PID file behind, or has not filled it yet.
var errNoProcess = errors.New("there is no process")

// errStartedSince means that the program needs no signal.
var errStartedSince = errors.New("the program has started since the files changed")

// Hook tells a program to read its files again, by a signal, a command or a request.
type Hook struct {
	Signal  string        `yaml:"signal"`
	PIDFile string        `yaml:"pid_file"`
	Command []string      `yaml:"command"`
	URL     string        `yaml:"url"`
	Method  string        `yaml:"method"`
	Timeout time.Duration `yaml:"timeout"`

	output      io.Writer // if set, it gets all that Command prints
	independent bool      // the hooks after Command run even if it fails
}

// signalNumber returns the signal with a name such as HUP or SIGUSR1, or 0.
func signalNumber(name string) syscall.Signal {
	return unix.SignalNum("SIG" + strings.TrimPrefix(strings.ToUpper(name), "SIG"))
}

func (h *Hook) complete(f *faults) {
	kinds := 0
	if h.Signal != "" || h.PIDFile != "" {
		kinds++
		f.absolute("pid_file", h.PIDFile)
		if signalNumber(h.Signal) == 0 {
			f.add("signal %q must be a signal name such as HUP or USR1", h.Signal)
		}
	}
	if len(h.Command) > 0 {
		kinds++
		if h.Command[0] == "" {
			f.add("command: the program's name is empty")
		}
	}
	if h.URL != "" || h.Method != "" {
		kinds++
		if u, err := url.Parse(h.URL); err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" {
			f.add("url must be http://HOST/PATH or https://HOST/PATH") // not quoted, because it may hold a token
		}
		f.oneOf("method", &h.Method, "POST", "PUT", "GET", "PATCH")
	}
	if kinds != 1 {
		f.add("give exactly one of signal, command and url")
	}
	if h.Timeout = cmp.Or(h.Timeout, 30*time.Second); h.Timeout < 0 || h.Timeout > 10*time.Minute {
		f.add("timeout is %v, but must be positive and at most 10m", h.Timeout)
	}
}

// run runs the hook once. Its error names neither a command's arguments nor a URL's path, which may hold secrets.
func (h *Hook) run(ctx context.Context, c change) error {
	switch {
	case h.Signal != "":
		return h.sendSignal(c)
	case h.URL != "":
		return h.request(ctx)
	case h.output != nil:
		if err := h.runCommand(ctx, h.output); err != nil {
			return fmt.Errorf("running the command: %w", err)
		}
		return nil
	}
	var out firstBytes
	if err := h.runCommand(ctx, &out); err != nil {
		return fmt.Errorf("running %s: %w; it printed %q", h.Command[0], err, out.kept)
	}
	return nil
}

// firstBytes keeps the beginning of an output, and discards the rest.
type firstBytes struct{ kept []byte }

func (b *firstBytes) Write(p []byte) (int, error) {
	b.kept = append(b.kept, p[:min(len(p), maxOutput-len(b.kept))]...)
	return len(p), nil
}

// runCommand runs Command, and kills its process group after Timeout.
func (h *Hook) runCommand(ctx context.Context, out io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, h.Timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, h.Command[0], h.Command[1:]...)
	cmd.Stdout, cmd.Stderr = out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = time.Second // a daemon that the command has started may keep the output open
	switch err := cmd.Run(); {
	case err == nil || errors.Is(err, exec.ErrWaitDelay):
		return nil
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return fmt.Errorf("the command timed out and was killed after %v", h.Timeout)
	default:
		return err
	}
}

func (h *Hook) request(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, h.Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, h.Method, h.URL, nil)
	if err != nil {
		return errors.New("the reload's url is not valid")
	}
	client := http.Client{
		Transport:     &http.Transport{DisableKeepAlives: true, MaxResponseHeaderBytes: 64 << 10},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	res, err := client.Do(req)
	if err != nil {
		return fmt.Errorf("sending the reload request to %s: %w",
			req.URL.Host, errors.Unwrap(err)) // the outer error quotes the URL
	}
	res.Body.Close()
	if res.StatusCode/100 != 2 {
		return fmt.Errorf("the reload request to %s failed with status %d", req.URL.Host, res.StatusCode)
	}
	return nil
}

// sendSignal signals the one process that PIDFile names: never a group, all processes, or this one.
func (h *Hook) sendSignal(c change) error {
	raw, info, err := files.Read(h.PIDFile, 4096)
	if err != nil {
		return fmt.Errorf("sending %s: %w", h.Signal, err)
	}
	line, _, _ := strings.Cut(strings.TrimSpace(string(raw)), "\n") // PostgreSQL's file has more lines
	n, err := strconv.ParseInt(strings.TrimSpace(line), 10, 32)     // the kernel would cut a longer number short
	pid := int(n)
	switch {
	case line == "":
		return fmt.Errorf("cannot send %s, because %s does not contain a process ID, so %w",
			h.Signal, h.PIDFile, errNoProcess)
	case err != nil || pid <= 0:
		return fmt.Errorf("cannot send %s, because %s does not contain a process ID", h.Signal, h.PIDFile)
	case pid == os.Getpid():
		return fmt.Errorf("cannot send %s, because %s contains PID %d, which is countersign-agent itself. To signal "+
			"a process in another container, set shareProcessNamespace: true on the pod", h.Signal, h.PIDFile, pid)
	}
	p, err := os.FindProcess(pid) // it holds a pidfd, so the process that is checked is the one that is signalled
	if err != nil {
		return fmt.Errorf("sending %s to process %d: %w", h.Signal, pid, err)
	}
	defer p.Release()

	// The order matters: if the process still exists after the read, the start time is its own.
	started, startErr := startOf(pid)
	owner := info.Sys().(*syscall.Stat_t).Uid
	switch err = p.Signal(syscall.Signal(0)); {
	case err != nil:
	case startErr != nil:
		return fmt.Errorf("did not send %s, because the start time of process %d is unknown (%v). Let "+
			"countersign-agent see that process in /proc", h.Signal, pid, startErr)
	case started >= c.pidFiles.writtenAt(h.PIDFile, info.ModTime()):
		return fmt.Errorf("did not send %s, because process %d started after %s was written, so %w that the file "+
			"belongs to. Start or restart the program. If process %[2]d is the program, the clock has jumped, and "+
			"you can touch the file instead", h.Signal, pid, h.PIDFile, errNoProcess)
	case os.Geteuid() == 0 && owner != 0 && !runsAs(pid, owner):
		return fmt.Errorf("did not send %s, because the PID file %s belongs to user %d but process %d runs as "+
			"another user. Change the file's owner to root or to the user of that process",
			h.Signal, h.PIDFile, owner, pid)
	case started > c.uptime:
		return errStartedSince
	default:
		err = p.Signal(signalNumber(h.Signal))
	}
	switch {
	case errors.Is(err, os.ErrProcessDone):
		return fmt.Errorf("sending %s: %w %d (read from %s)", h.Signal, errNoProcess, pid, h.PIDFile)
	case errors.Is(err, syscall.EPERM):
		return fmt.Errorf("cannot send %s to process %d, which belongs to another user. Run countersign-agent and "+
			"the program as the same user", h.Signal, pid)
	case err != nil:
		return fmt.Errorf("sending %s to process %d: %w", h.Signal, pid, err)
	}
	return nil
}

// findsNobody reports whether err means that a signal's program does not run.
func (h *Hook) findsNobody(err error) bool {
	return h.Signal != "" && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, errNoProcess))
}

// isPrecondition reports whether the hooks after this one must wait until it has worked. A command may test or prepare
// a configuration for them. A signal or a request concerns only its own program, which may have been stopped.
func (h *Hook) isPrecondition() bool { return h.isCommand() && !h.independent }

func (h *Hook) isCommand() bool { return len(h.Command) > 0 }
