package files

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/internal/durable"
)

// ErrLink is wrapped when root refuses to follow a link.
var ErrLink = errors.New("refusing to follow another user's symlink. The symlink points outside that user's " +
	"directories. Use the real path, or make root the symlink's owner with \"chown -h\"")

const (
	maxLinks               = 40 // the kernel's limit
	dontCreate fs.FileMode = 0  // in place of the mode for missing folders
)

// place is a file or folder that a walk has reached.
type place struct {
	fd     int // it only identifies the file
	stat   unix.Stat_t
	parent uint32 // the owner of the folder that it was found in; 0 if that is not known
}

// walker follows one path and its links.
type walker struct {
	links   int
	foreign int // how many links of other users are being followed
}

// resolve finds path one element at a time, and returns a handle that only identifies it. It makes missing folders
// with the mode create, but none that a link names. Root follows another user's link only to what that user owns, or
// has directly in a folder that he owns. He could have moved that to the link's place anyway.
func resolve(path string, create fs.FileMode) (*os.File, error) {
	found, err := new(walker).walk(unix.AT_FDCWD, path, create)
	if err != nil {
		return nil, fmt.Errorf("finding %s, %w", path, err)
	}
	return os.NewFile(uintptr(found.fd), path), nil
}

func openPlace(at int, name string, flags int) (p place, err error) {
	if p.fd, err = unix.Openat(at, name, unix.O_PATH|unix.O_CLOEXEC|flags, 0); err != nil {
		return p, err
	}
	if err = unix.Fstat(p.fd, &p.stat); err != nil {
		unix.Close(p.fd)
	}
	return p, err
}

func (w *walker) walk(from int, path string, create fs.FileMode) (place, error) {
	start := "."
	if filepath.IsAbs(path) {
		start = "/"
	}
	at, err := openPlace(from, start, 0)
	if err != nil {
		return place{}, fmt.Errorf("at %s: %w", start, err)
	}
	for name := range strings.SplitSeq(path, "/") {
		if name == "" || name == "." {
			continue
		}
		next, err := w.step(at, name, create)
		unix.Close(at.fd)
		if err != nil {
			return place{}, fmt.Errorf("at %s: %w", name, err)
		}
		at = next
	}
	return at, nil
}

// step opens name in a folder, or what it leads to if it is a link.
func (w *walker) step(folder place, name string, create fs.FileMode) (place, error) {
	p, err := openPlace(folder.fd, name, unix.O_NOFOLLOW)
	if create != dontCreate && errors.Is(err, unix.ENOENT) {
		if err = durable.MakeDirAt(folder.fd, name, create); err == nil || errors.Is(err, unix.EEXIST) {
			p, err = openPlace(folder.fd, name, unix.O_NOFOLLOW)
		}
	}
	if err != nil || p.stat.Mode&unix.S_IFMT != unix.S_IFLNK {
		if name != ".." {
			p.parent = folder.stat.Uid
		}
		return p, err
	}
	defer unix.Close(p.fd)
	if w.links++; w.links > maxLinks {
		return place{}, unix.ELOOP
	}
	// Only the kernel can follow a link such as /proc/PID/root. Another user must not lead us into his own mounts.
	var system unix.Statfs_t
	if w.foreign == 0 && unix.Fstatfs(p.fd, &system) == nil && system.Type == unix.PROC_SUPER_MAGIC {
		return openPlace(folder.fd, name, 0)
	}
	return w.follow(folder, p)
}

func (w *walker) follow(folder, link place) (place, error) {
	buf := make([]byte, unix.PathMax)
	n, err := unix.Readlinkat(link.fd, "", buf)
	if err != nil {
		return place{}, err
	}
	user := link.stat.Uid
	onlyRootWrites := folder.stat.Uid == 0 && folder.stat.Mode&0o022 == 0
	// A second name of root's link may be another user's work.
	if os.Geteuid() != 0 || onlyRootWrites || user == 0 && link.stat.Nlink <= 1 {
		return w.walk(folder.fd, string(buf[:n]), dontCreate)
	}
	w.foreign++
	to, err := w.walk(folder.fd, string(buf[:n]), dontCreate)
	w.foreign--
	if err == nil && (user == 0 || to.stat.Uid != user && to.parent != user) {
		unix.Close(to.fd)
		return place{}, ErrLink
	}
	return to, err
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
func openFolder(dir string, create fs.FileMode) (*os.Root, error) {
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
// follows links as a Directory does.
func Read(path string, limit int64) ([]byte, fs.FileInfo, error) {
	found, err := resolve(path, dontCreate)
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
	if !info.Mode().IsRegular() {
		return nil, nil, fmt.Errorf("cannot read %s, because it is not a regular file", path)
	}
	if info.Size() > limit {
		return nil, nil, fmt.Errorf("cannot read %s, because it is larger than %d bytes", path, limit)
	}
	data, err := io.ReadAll(io.LimitReader(f, limit))
	return data, info, err
}
