package files

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// ErrLink is wrapped when root refuses to follow a link.
var ErrLink = errors.New("another user could point this link anywhere: name the real path, " +
	"or give the link and its folder to root")

const maxLinks = 40 // the kernel's limit

// resolve finds path one element at a time, and returns a handle that only identifies it. With create it makes missing
// folders. For root, it follows a link only if root owns the link and its folder, because the owner of either could
// send root anywhere.
func resolve(path string, create bool) (*os.File, error) {
	start := "."
	if filepath.IsAbs(path) {
		start = "/"
	}
	at, err := unix.Open(start, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: start, Err: err}
	}
	for todo, links := strings.Split(path, "/"), 0; len(todo) > 0; {
		name := todo[0]
		if todo = todo[1:]; name == "" {
			continue
		}
		next, target, err := step(at, name, create)
		if target != "" {
			if links++; links > maxLinks {
				err = unix.ELOOP
			} else if todo = slices.Concat(strings.Split(target, "/"), todo); filepath.IsAbs(target) {
				todo = slices.Insert(todo, 0, "/") // openat ignores its folder for an absolute name
			}
		}
		if err != nil {
			unix.Close(at)
			return nil, fmt.Errorf("finding %s, at %s: %w", path, name, err)
		}
		if target == "" {
			unix.Close(at)
			at = next
		}
	}
	return os.NewFile(uintptr(at), path), nil
}

// step opens name in the folder at. If it is a link, step returns its target instead.
func step(at int, name string, create bool) (fd int, target string, err error) {
	const flags = unix.O_PATH | unix.O_NOFOLLOW | unix.O_CLOEXEC
	fd, err = unix.Openat(at, name, flags, 0)
	if create && errors.Is(err, unix.ENOENT) {
		if err = unix.Mkdirat(at, name, 0o755); err == nil || errors.Is(err, unix.EEXIST) {
			fd, err = unix.Openat(at, name, flags, 0)
		}
	}
	if err != nil {
		return -1, "", err
	}
	var st, folder unix.Stat_t
	err = errors.Join(unix.Fstat(fd, &st), unix.Fstat(at, &folder))
	if err == nil && st.Mode&unix.S_IFMT != unix.S_IFLNK {
		return fd, "", nil
	}
	defer unix.Close(fd)
	if err != nil {
		return -1, "", err
	}
	if os.Geteuid() == 0 && (st.Uid != 0 || folder.Uid != 0) {
		return -1, "", ErrLink
	}
	buf := make([]byte, unix.PathMax)
	n, err := unix.Readlinkat(fd, "", buf)
	if err != nil {
		return -1, "", err
	}
	return -1, string(buf[:n]), nil
}

// isSame checks that a path has led to what resolve found.
func isSame(found *os.File, opened fs.FileInfo) error {
	info, err := found.Stat()
	if err == nil && !os.SameFile(info, opened) {
		err = fmt.Errorf("%s was replaced while it was being opened", found.Name())
	}
	return err
}

// openFolder opens dir by the rules of resolve. Nothing that is done through the result can leave the folder.
func openFolder(dir string, create bool) (*os.Root, error) {
	found, err := resolve(dir, create)
	if err != nil {
		return nil, err
	}
	defer found.Close()
	root, err := os.OpenRoot(dir + "/.") // so that a FIFO fails instead of blocking
	if err != nil {
		return nil, err
	}
	info, err := root.Stat(".")
	if err == nil {
		err = isSame(found, info)
	}
	if err != nil {
		root.Close()
		return nil, err
	}
	return root, nil
}

// Read reads a regular file of at most limit bytes, such as a PID file, from a folder that another user may own. It
// follows links as Publish does.
func Read(path string, limit int64) ([]byte, fs.FileInfo, error) {
	found, err := resolve(path, false)
	if err != nil {
		return nil, nil, err
	}
	defer found.Close()
	f, err := os.OpenFile(path, os.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err == nil {
		err = isSame(found, info)
	}
	if err != nil {
		return nil, nil, err
	}
	if !info.Mode().IsRegular() || info.Size() > limit {
		return nil, nil, fmt.Errorf("%s is not a regular file of at most %d bytes", path, limit)
	}
	data, err := io.ReadAll(io.LimitReader(f, limit))
	return data, info, err
}
