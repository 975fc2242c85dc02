package proxy

import (
	"bytes"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// When exec stops a program, everything that the program has started must stop too, because it has the same secrets.
// The process group cannot be signalled, because the program shares it with exec's caller. So exec reads the process
// tree from /proc. It is a subreaper (see PR_SET_CHILD_SUBREAPER in prctl(2)), which keeps orphans in that tree.

const (
	// stopTime is how long a program and its descendants may take to end after SIGTERM.
	stopTime = 30 * time.Second
	// killTime is how long exec waits for descendants after SIGKILL, which it cannot send to another user's process.
	killTime = 5 * time.Second
	// scanInterval is the pause between two reads of /proc while descendants are ending.
	scanInterval = 100 * time.Millisecond
)

// process identifies a process. The start time tells it from a later one with the same ID.
type process struct {
	pid     int
	started string
}

// readProcess reports false if the process is gone.
func readProcess(pid int) (p process, parent int, ok bool) {
	const parentField, startField = 1, 19 // counted from the end of the name, which may contain any character
	stat, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	if err != nil || len(fields) <= startField {
		return process{}, 0, false
	}
	parent, err = strconv.Atoi(fields[parentField])
	return process{pid: pid, started: fields[startField]}, parent, err == nil
}

func (p process) signal(sig os.Signal) {
	handle, err := os.FindProcess(p.pid) // a pidfd, so the ID cannot change hands after the check below
	if err != nil {
		return
	}
	if now, _, ok := readProcess(p.pid); ok && now == p {
		_ = handle.Signal(sig) // it may have ended, or be another user's
	}
	_ = handle.Release() // it fails only on Windows
}

// childrenByParent returns nothing if /proc is missing, or shows the IDs of another PID namespace.
func childrenByParent() map[int][]process {
	if self, err := os.Readlink("/proc/self"); err != nil || self != strconv.Itoa(os.Getpid()) {
		return nil
	}
	entries, _ := os.ReadDir("/proc") // after an error, it returns the entries so far
	children := map[int][]process{}
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil {
			continue
		}
		if p, parent, ok := readProcess(pid); ok {
			children[parent] = append(children[parent], p)
		}
	}
	return children
}

// processTree is the program and its descendants.
type processTree struct {
	log *slog.Logger
	// inherited were below this process before the program started, as after "logger & exec countersign-agent exec".
	inherited []process
	signalled []process
}

// newProcessTree must be called before the program starts.
func newProcessTree(log *slog.Logger) *processTree {
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		log.Warn("cannot adopt the program's orphaned processes, so they will not be stopped with it", "error", err)
	}
	t := &processTree{log: log}
	t.inherited, _ = t.scan()
	return t
}

// scan returns all processes of the tree with parents first, and those of them that are our own children.
func (t *processTree) scan() (all, own []process) {
	children := childrenByParent()
	take := func(parent int) []process {
		found := children[parent]
		delete(children, parent) // /proc is not a snapshot, so a reused ID could form a cycle
		return slices.DeleteFunc(found, func(p process) bool { return slices.Contains(t.inherited, p) })
	}
	own = take(os.Getpid())
	all = slices.Clone(own)
	for i := 0; i < len(all); i++ {
		all = append(all, take(all[i].pid)...)
	}
	return all, own
}

// signal signals the program first, so that it does not replace a child that has ended. That part needs no /proc.
func (t *processTree) signal(program *child, sig os.Signal) {
	t.signalled, _ = t.scan()
	program.signal(sig)
	for _, p := range t.signalled {
		if p.pid != program.pid {
			p.signal(sig)
		}
	}
}

// await waits for the descendants of a program that was stopped and has ended. It kills those that remain at the
// deadline. Until then, a process that started after the SIGTERM gets one only when it is orphaned, because it may be
// cleaning up for its parent.
func (t *processTree) await(deadline time.Time, signals <-chan os.Signal) {
	for {
		reapOrphans()
		left, orphans := t.scan()
		switch late := time.Since(deadline); {
		case len(left) == 0:
			return
		case late >= 0:
			signalAll(left, unix.SIGKILL)
			if late >= killTime {
				t.log.Error("could not stop all processes that the program started. They may still hold its secrets",
					"count", len(left), "pid", left[0].pid)
				return
			}
		default:
			orphans = slices.DeleteFunc(orphans, func(p process) bool { return slices.Contains(t.signalled, p) })
			signalAll(orphans, unix.SIGTERM)
			t.signalled = append(t.signalled, orphans...)
		}
		select {
		case sig := <-signals:
			if sig == unix.SIGINT || sig == unix.SIGTERM {
				signalAll(left, sig)
			}
		case <-time.After(scanInterval):
		}
	}
}

func signalAll(all []process, sig os.Signal) {
	for _, p := range all {
		p.signal(sig)
	}
}

func reapOrphans() {
	for {
		if pid, err := unix.Wait4(-1, nil, unix.WNOHANG, nil); err != nil || pid == 0 {
			return
		}
	}
}
