// Package generations deletes the replaced generations of a directory that package files writes.
//
// Some programs cache where a symbolic link leads. PHP does so for two minutes, and cannot open a file while the cached
// directory is missing. So when a generation's files are deleted, its name stays for a while as a link to ..data. Such
// a link leads only to current values. Its modification time tells its age, so that a restart loses nothing.
package generations

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// DataLink links to the newest generation.
	DataLink = "..data"
	// Prefix begins the name of a generation. A random suffix follows.
	Prefix = "..at-"

	// swapSuffix marks a link that is about to replace a generation, and afterwards that generation.
	swapSuffix = ".swap"
	linkTime   = 5 * time.Minute
	maxLinks   = 32
)

// Retire replaces all generations but the kept ones with links. It removes the links that have expired, the oldest ones
// beyond the limit, and whatever a crash has left.
func Retire(root *os.Root, kept ...string) error {
	entries, err := fs.ReadDir(root.FS(), ".")
	if err != nil {
		return fmt.Errorf("looking for older files: %w", err)
	}
	var errs []error
	for _, e := range slices.Backward(entries) { // a leftover goes before the generation that needs its name
		switch name := e.Name(); {
		case !strings.HasPrefix(name, Prefix) || slices.Contains(kept, name):
		case strings.HasSuffix(name, swapSuffix):
			errs = append(errs, root.RemoveAll(name))
		case e.IsDir():
			errs = append(errs, replaceWithLink(root, name))
		}
	}
	for i, link := range links(root.FS()) {
		if i >= maxLinks || time.Since(link.ModTime()).Abs() >= linkTime { // the clock may have been set back
			errs = append(errs, root.RemoveAll(link.Name()))
		}
	}
	return errors.Join(errs...)
}

// NextExpiry returns when the oldest link in dir expires, or the zero time if there is no link.
func NextExpiry(dir string) time.Time {
	all := links(os.DirFS(dir))
	if len(all) == 0 {
		return time.Time{}
	}
	return all[len(all)-1].ModTime().Add(linkTime)
}

// links lists the links that have replaced generations, newest first. It skips what it cannot read, because a link that
// stays until a later call does no harm.
func links(dir fs.FS) []fs.FileInfo {
	names, _ := fs.Glob(dir, Prefix+"*")
	var found []fs.FileInfo
	for _, name := range names {
		if target, err := fs.ReadLink(dir, name); err != nil || target != DataLink {
			continue
		}
		if info, err := fs.Lstat(dir, name); err == nil {
			found = append(found, info)
		}
	}
	slices.SortFunc(found, func(a, b fs.FileInfo) int { return b.ModTime().Compare(a.ModTime()) })
	return found
}

// replaceWithLink deletes a generation's files even if it cannot create the link, for example on a full disk.
func replaceWithLink(root *os.Root, name string) error {
	swap := name + swapSuffix
	if exchange(root, name, swap) == nil {
		return root.RemoveAll(swap)
	}
	// Some file systems, such as NFS, cannot exchange two names. There the name is missing for a moment.
	if err := root.RemoveAll(name); err != nil {
		return err
	}
	if err := root.Rename(swap, name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// exchange creates a link named swap, and then exchanges the two names atomically.
func exchange(root *os.Root, name, swap string) error {
	if err := root.Symlink(DataLink, swap); err != nil {
		return err
	}
	dir, err := root.Open(".")
	if err != nil {
		return err
	}
	defer dir.Close()
	fd := int(dir.Fd())
	now := unix.NsecToTimespec(time.Now().UnixNano()) // the file system's clock is coarse, or another machine's
	if err := unix.UtimesNanoAt(fd, swap, []unix.Timespec{now, now}, unix.AT_SYMLINK_NOFOLLOW); err != nil {
		return err
	}
	return unix.Renameat2(fd, swap, fd, name, unix.RENAME_EXCHANGE)
}
