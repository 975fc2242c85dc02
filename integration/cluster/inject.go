package cluster

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// Inject makes system calls of a running process fail or wait, with strace: faults are its -e inject= expressions, such
// as "fdatasync:error=EIO". paths, if any, limit the faults to those files. Inject returns once the faults are active.
// They end when the returned process is stopped or p exits. The file log lists the injected faults.
func (c *Cluster) Inject(ctx context.Context, p *Process, log string, paths []string,
	faults ...string) (*Process, error) {
	argv := []string{"strace", "-f", "-qq", "-y", "-o", log, "-p", fmt.Sprint(p.PID())}
	for _, path := range paths {
		argv = append(argv, "-P", path)
	}
	calls := make([]string, len(faults))
	for i, f := range faults {
		calls[i], _, _ = strings.Cut(f, ":")
	}
	argv = append(argv, "-e", "trace="+strings.Join(calls, ","))
	for _, f := range faults {
		argv = append(argv, "-e", "inject="+f)
	}
	out, err := os.Create(log + ".err")
	if err != nil {
		return nil, fmt.Errorf("starting strace: %w", err)
	}
	tracer, err := c.launch("strace", nil, out, out, argv...)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	for !traced(p.PID()) {
		select {
		case <-tracer.Done():
			said, _ := os.ReadFile(log + ".err")
			return nil, fmt.Errorf("strace ended: %s", said)
		case <-p.Done():
			return tracer, nil
		case <-ctx.Done():
			tracer.Kill()
			return nil, fmt.Errorf("waiting for strace: %w", ctx.Err())
		case <-time.After(5 * time.Millisecond):
		}
	}
	return tracer, nil
}

// Detach stops the process that Inject returned. strace hangs if the traced process exits just then, because it waits
// for the first thread and reaps no other. The kernel releases them all when strace is killed.
func (p *Process) Detach() {
	p.Signal(syscall.SIGTERM)
	select {
	case <-p.Done():
	case <-time.After(5 * time.Second):
		p.Kill()
	}
}

// traced reports whether every thread of a process is being traced.
func traced(pid int) bool {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
	for _, f := range files {
		status, err := os.ReadFile(f)
		if err == nil && strings.Contains(string(status), "TracerPid:\t0\n") {
			return false
		}
	}
	return len(files) > 0
}

// Pause stops a process for a while, as heavy swapping would.
func (p *Process) Pause(d time.Duration) {
	p.Signal(syscall.SIGSTOP)
	time.Sleep(d)
	p.Signal(syscall.SIGCONT)
}
