package attestor

import (
	"fmt"
	"strconv"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/sys/unix"
)

const (
	maxPrograms = 16384 // processes whose program is remembered, some 300 bytes each
	maxForks    = 4     // generations to search for an attested ancestor
	deletedMark = " (deleted)"
)

// program describes a process's executable as of its first attestation. It stays valid while the process runs that
// file. After an upgrade, the path leads to the file that the next process will run, not to this one. A program is
// immutable.
type program struct {
	pod    string // a pod's path comes from its image, and must never apply to a plain process
	file   uniqueFile
	path   string
	alone  bool   // the file had one link, so any later name is the result of a rename
	sha256 string // empty: not known
}

// uniqueFile identifies a file permanently. An inode number is reused, but not with the same birth time, which users
// cannot set.
type uniqueFile struct {
	fileID
	made unix.StatxTimestamp
}

// statUnique identifies a file without asking a file server. ok is false if the file system reports no birth time.
func statUnique(handle int, name string, flags int) (b uniqueFile, links uint32, ok bool) {
	var st unix.Statx_t
	err := unix.Statx(handle, name, flags|unix.AT_STATX_DONT_SYNC,
		unix.STATX_INO|unix.STATX_NLINK|unix.STATX_BTIME, &st)
	return uniqueFile{fileID{st.Dev_major, st.Dev_minor, st.Ino}, st.Btime}, st.Nlink,
		err == nil && st.Mask&unix.STATX_BTIME != 0
}

// matches reports whether a process that runs file under the name path runs this program. One file can be a different
// program under each of its names (busybox), so a process that executed it by another name does not match.
func (k *program) matches(pod string, file uniqueFile, path string) bool {
	return k != nil && k.pod == pod && k.file == file && (k.alone || path == k.path || path == k.path+deletedMark)
}

// process identifies a process permanently. A PID is reused, but not within the same clock tick.
type process struct {
	pid     int
	started uint64 // clock ticks after boot
}

// programs caches the programs of attested processes for their next connections. An open connection also keeps its
// program in its Peer, where other processes cannot evict it.
type programs struct{ cache *lru.Cache[process, *program] }

func newPrograms() (programs, error) {
	cache, err := lru.New[process, *program](maxPrograms)
	if err != nil {
		return programs{}, fmt.Errorf("creating the cache of attested processes: %w", err)
	}
	return programs{cache}, nil
}

// recall returns the cached program of the process. It returns nil if there is none, or if the process has executed
// another program since.
func (c programs) recall(p *Peer, main thread, pod string, file uniqueFile, path string) *program {
	if k := p.program.Load(); k.matches(pod, file, path) {
		return k
	}
	var found *program
	walkAncestors(p, main, file, func(proc process, _ *Peer) bool {
		if k, ok := c.cache.Get(proc); ok && k.matches(pod, file, path) {
			found = k
		}
		return found == nil
	})
	return found
}

// remember caches the program of a process, and of its ancestors that run the same one, because they may fork their
// next child after an upgrade.
func (c programs) remember(p *Peer, main thread, k *program) {
	p.program.Store(k)
	walkAncestors(p, main, k.file, func(proc process, at *Peer) bool {
		if at != p {
			if path, err := at.exePath(); err != nil || path != k.path {
				return false
			}
			if own, ok := c.cache.Peek(proc); ok && own.file == k.file {
				return true // keep the result of the ancestor's own attestation
			}
		}
		c.cache.Add(proc, k)
		return true
	})
}

// walkAncestors calls do for a process, and then for its ancestors as long as they run the same file and do returns
// true. main is what the process's main thread has shown earlier.
func walkAncestors(p *Peer, main thread, file uniqueFile, do func(process, *Peer) (more bool)) {
	at := p
	for range maxForks {
		if !do(main.process, at) || main.parent <= 1 {
			return
		}
		next, err := openProcess(main.parent)
		if err != nil {
			return
		}
		defer next.Close()
		if b, _, ok := statUnique(next.dir, "exe", 0); !ok || b != file {
			return
		}

		// An orphan gets a new parent. If the parent's PID is unchanged, we opened the parent and not a later owner of
		// that PID.
		if now, err := at.mainThread(); err != nil || now.parent != main.parent {
			return
		}
		if main, err = next.mainThread(); err != nil {
			return
		}
		at = next
	}
}

// openProcess pins a process that did not connect. Every read through the result reaches that same process, or fails.
func openProcess(pid int) (*Peer, error) {
	dir, err := unix.Open("/proc/"+strconv.Itoa(pid), unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("opening process %d: %w", pid, err)
	}
	return &Peer{pid: pid, pidfd: -1, dir: dir}, nil
}
