package program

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
//
// A process gets SIGTERM only after its parent has ended, because servers such as Celery and PostgreSQL let their
// workers finish, and a worker that gets the signal directly drops its work. However, a shell runs a trap only after
// its foreground command has ended, so the remaining processes all get SIGTERM some time before SIGKILL.

// stopSchedule says when all remaining processes get SIGTERM and SIGKILL, counted from the program's SIGTERM.
type stopSchedule struct{ terminate, kill time.Duration }

var defaultSchedule = stopSchedule{terminate: 20 * time.Second, kill: 30 * time.Second}

const (
	// killTime is how long exec waits for descendants after SIGKILL, which it cannot send to another user's process.
	killTime = 5 * time.Second
	// scanInterval is the pause between two reads of /proc while descendants are ending.
	scanInterval = 100 * time.Millisecond
	// leftoverTime lets a process end by itself after the program, such as a tee that still writes the program's log.
	leftoverTime = time.Second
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

func (p process) inOtherSession() bool {
	own, _ := unix.Getsid(0) // it cannot fail for this process
	session, err := unix.Getsid(p.pid)
	return err == nil && session != own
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
	// sparesDaemons leaves out the processes that have started a session of their own.
	sparesDaemons bool

	// beginStop sets these.
	terminated            map[process]bool // they have had their SIGTERM
	terminateDue, killDue <-chan time.Time
	deadline              time.Time // of killDue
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
		return slices.DeleteFunc(found, func(p process) bool {
			return slices.Contains(t.inherited, p) || (t.sparesDaemons && p.inOtherSession())
		})
	}
	own = take(os.Getpid())
	all = slices.Clone(own)
	for i := 0; i < len(all); i++ {
		all = append(all, take(all[i].pid)...)
	}
	return all, own
}

func (t *processTree) beginStop(s stopSchedule) {
	t.terminated, t.deadline = map[process]bool{}, time.Now().Add(s.kill)
	t.terminateDue, t.killDue = time.After(s.terminate), time.After(s.kill)
}

func (t *processTree) stopping() bool { return !t.deadline.IsZero() }

// without returns the tree without the program, which is signalled directly so that it stops even without /proc.
func (t *processTree) without(program *child) []process {
	all, _ := t.scan()
	return slices.DeleteFunc(all, func(p process) bool { return p.pid == program.pid })
}

// terminate sends each process at most one SIGTERM, because many programs skip their cleanup at the second.
func (t *processTree) terminate(all []process) {
	for _, p := range all {
		if !t.terminated[p] {
			t.terminated[p] = true
			p.signal(unix.SIGTERM)
		}
	}
}

// stopLeftovers stops what a program has left running. It spares daemons, because other commands may be using them,
// as with the server of a build tool.
func (t *processTree) stopLeftovers(signals <-chan os.Signal) {
	t.sparesDaemons = true
	for range leftoverTime / scanInterval {
		reapOrphans()
		if left, _ := t.scan(); len(left) == 0 {
			return
		}
		time.Sleep(scanInterval)
	}

	t.beginStop(defaultSchedule)
	t.await(signals)
}

// await stops the descendants of a program that has ended, and waits for them.
func (t *processTree) await(signals <-chan os.Signal) {
	for {
		reapOrphans()
		left, orphans := t.scan()
		switch late := time.Since(t.deadline); {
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
			t.terminate(orphans)
		}
		select {
		case <-t.terminateDue:
			t.terminate(left)
		case sig := <-signals:
			if sig == unix.SIGINT || sig == unix.SIGTERM {
				signalAll(orphans, sig)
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
