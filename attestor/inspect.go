package attestor

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

// findings is the result of an inspection. A string is empty if the inspection did not find it.
type findings struct {
	token       []byte
	user, group string
	groups      map[uint32]string // the names of the supplementary groups
	path        string            // of the executable
	sha256      string            // likewise
	err         error
}

// inspect does the work that may block: it reads user databases, and file systems that the caller controls. It uses its
// own goroutine, which the kernel may hold after ctx ends; see gate. A token that arrives too late is zeroed.
func (a *Attestor) inspect(ctx context.Context, p *Peer, place location, path string,
	groups []uint32) (findings, error) {
	ctx, cancel := context.WithTimeout(ctx, a.cfg.Timeout)
	defer cancel()
	// The name includes the user, so that another user cannot block the pod by naming a cgroup after it.
	name := fmt.Sprintf("pod %s uid %d", place.PodUID, p.uid)
	if place.PodUID == "" {
		name = fmt.Sprintf("uid %d on %d:%d", p.uid, p.exe.major, p.exe.minor)
	}
	busy := func() (findings, error) {
		return findings{}, fmt.Errorf("%w: reading the caller's file system took too long (%s): %w",
			identity.ErrUnavailable, name, context.Cause(ctx))
	}
	if a.gate.enter(ctx, name) != nil {
		return busy()
	}
	root, exe, err := handles(p, place.Place)
	if err != nil {
		a.gate.leave(name)
		return findings{}, err
	}
	result := make(chan findings) // unbuffered: either it is taken, or the goroutine still owns the token
	go func() {
		defer a.gate.leave(name)
		defer closeFD(root)
		defer closeFD(exe)
		s := a.readFindings(p, place, path, root, exe)
		if len(groups) > 0 {
			s.groups = make(map[uint32]string, len(groups))
		}
		for _, gid := range groups {
			s.groups[gid] = a.names.group(gid)
		}
		select {
		case result <- s:
		case <-ctx.Done():
			clear(s.token)
		}
	}()
	select {
	case s := <-result:
		return s, s.err
	case <-ctx.Done():
		return busy()
	}
}

// handles opens the caller's root, for a pod, and its executable, without touching a file system. The
// executable must be the one that was pinned.
func handles(p *Peer, place Place) (root, exe int, err error) {
	root = -1
	if exe, err = p.handle("exe", 0); err != nil {
		return -1, -1, err
	}
	id, err := statID(exe, "", unix.AT_EMPTY_PATH)
	if err == nil && id != p.exe {
		err = ErrPeerChanged
	}
	if err == nil && place.PodUID != "" {
		root, err = p.handle("root", unix.O_DIRECTORY)
	}
	if err != nil {
		closeFD(exe)
		return -1, -1, fmt.Errorf("opening the executable and root of process %d: %w", p.pid, err)
	}
	return root, exe, nil
}

func (a *Attestor) readFindings(p *Peer, place location, path string, root, exe int) (s findings) {
	if place.PodUID != "" {
		tokenPath := a.cfg.TokenPath
		if place.TokenPath != "" {
			tokenPath = place.TokenPath
		}
		token, err := readToken(root, tokenPath)
		if err != nil {
			return findings{err: err}
		}
		s.token = trimSpace(token)
	} else {
		s.user, s.group = a.names.user(p.uid), a.names.group(p.gid)
	}
	if s.path, s.sha256, s.err = a.executable(p, place, path, exe); s.err != nil {
		clear(s.token)
	}
	return s
}

// executable returns the path and the hash of a process's executable, each empty if unknown. path is the kernel's
// current name for the file.
func (a *Attestor) executable(p *Peer, place location, path string, exe int) (name, sum string, err error) {
	file, links, lasting := statUnique(exe, "", unix.AT_EMPTY_PATH)
	// a FUSE server can imitate any file
	if kind, err := fileSystemOf(exe); err != nil || kind == unix.FUSE_SUPER_MAGIC {
		lasting = false
	}
	k := program{pod: place.PodUID, file: file, path: path, alone: links == 1}
	known := false
	if lasting {
		if old := a.programs.recall(p, place.main, place.PodUID, file, path); old != nil {
			k, known = *old, true
		}
	}
	if !known && place.PodUID == "" && !onHost(path, p.exe) {
		a.cfg.Log.Debug("skipped the unix:path selector because the host has a different file at the executable's path",
			"pid", p.pid, "path", path)
		k.path = ""
	}
	if a.cfg.SHA256 {
		now, err := a.hasher.sum(exe) // of the file that runs, whatever is at its path
		switch {
		case err == nil, errors.Is(err, errUnhashed):
			k.sha256 = now
		case k.sha256 == "":
			a.cfg.Log.Warn("cannot hash an executable, so its process gets no unix:sha256 selector",
				"pid", p.pid, "error", err)
		default: // the old hash is unsafe: the owner may have written to the file while no process ran it
			return "", "", fmt.Errorf("%w: cannot hash the executable again: %w", identity.ErrUnavailable, err)
		}
		sum = k.sha256
	}
	if lasting && k.path != "" && !strings.HasSuffix(k.path, deletedMark) {
		a.programs.remember(p, place.main, &k)
	}
	return k.path, sum, nil
}

// onHost reports whether the host has this very file at path. The host's root is that of process 1; an agent
// without the privilege to look there takes its own.
func onHost(path string, id fileID) bool {
	root, err := unix.Open("/proc/1/root", unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		if root, err = unix.Open("/", unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0); err != nil {
			return false
		}
	}
	defer unix.Close(root)
	fd, err := openat2(root, path, &unix.OpenHow{
		Flags:   unix.O_PATH | unix.O_CLOEXEC,
		Resolve: unix.RESOLVE_IN_ROOT | unix.RESOLVE_NO_SYMLINKS,
	})
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	there, err := statID(fd, "", unix.AT_EMPTY_PATH)
	return err == nil && there == id
}

// trimSpace cuts white space at the end in place, such as the newline that an editor leaves.
func trimSpace(token []byte) []byte {
	for len(token) > 0 {
		switch token[len(token)-1] {
		case '\n', '\r', ' ', '\t':
			token = token[:len(token)-1]
		default:
			return token
		}
	}
	return token
}

func closeFD(fd int) {
	if fd >= 0 {
		unix.Close(fd)
	}
}
