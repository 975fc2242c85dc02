// Package files keeps an identity in a folder, for programs that read files. Directory is the way to write one.
//
// A certificate must never be seen with another certificate's key, so all files change together, as in a Kubernetes
// volume. Each generation has its own folder, ..data links to the newest, and svid.pem and the others link through
// ..data. The previous generation stays until the next change. A program that reads several files should open the
// folder ..data once, or reload when it is told that all files are in place. The name of a deleted generation stays
// for a while as a link to ..data, for programs that cache resolved paths.
//
// The folder may belong to the program's user while root writes. So every change goes through the open folder, every
// file is newly made, and its owner and mode are set through the open file.
package files

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/internal/generations"
)

const (
	DataLink   = generations.DataLink // links to the newest generation
	generation = generations.Prefix   // followed by a random suffix
	nextSuffix = ".next"              // of a file or link that is about to be renamed
)

// File is one file of a generation. Its name must pass IsName.
type File struct {
	Name string
	Data []byte
	Mode os.FileMode
	UID  int // 0: this process's user
	GID  int // 0: the default group

	Inherit bool // if plain: take the mode of the regular file that is there, and if possible its owner and group
	// InheritOwner is Inherit without the mode.
	InheritOwner bool
	// Carry keeps the previous generation's file if it has the same data and mode, so that a withdrawal still reaches
	// those who opened it long ago. Nobody else may write to the folder.
	Carry bool
	// InPlace is for a file that programs do not read. If only such files change, they are replaced within the newest
	// generation, and the others keep their paths.
	InPlace bool

	adopted *adoption // set if Data, Mode, UID and GID are what a command had given the file that is being repaired
}

// IsName reports whether a file may have this name.
func IsName(name string) bool {
	return name != "" && name != "." && len(name) <= 250 && !strings.ContainsAny(name, "/\x00") &&
		!strings.HasPrefix(name, "..") && !strings.HasSuffix(name, nextSuffix)
}

// publish makes files the newest generation. A crash leaves the one before, and a folder that prune removes.
// If the newest generation already has exactly these files, it stays.
func publish(root *os.Root, files []File) error {
	for _, f := range files { // never replace a file that someone else put there
		if info, err := root.Lstat(f.Name); err == nil && info.Mode().Type() != fs.ModeSymlink {
			return fmt.Errorf("%w: %s exists and is not a symlink that Countersign created. Move the file away, or "+
				"choose another directory",
				identity.ErrExists, f.Name)
		}
	}
	before, err := root.Readlink(DataLink)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("reading the \"..data\" symlink, which points to the current files: %w", err)
	}
	if err := updateInPlace(root, before, files); err != nil {
		return err
	}
	if !isCurrent(root, before, files) {
		at := generation + rand.Text()[:12]
		if err = writeGeneration(root, at, before, files); err == nil {
			err = relink(root, DataLink, at)
		}
		if err != nil {
			_ = root.RemoveAll(at) // or prune does
			return err
		}
	}
	for _, f := range files {
		if err := relink(root, f.Name, filepath.Join(DataLink, f.Name)); err != nil {
			return err
		}
	}
	return nil
}

// updateInPlace replaces a generation's InPlace files, if it has all the others already.
func updateInPlace(root *os.Root, name string, files []File) error {
	inPlace := slices.DeleteFunc(slices.Clone(files), func(f File) bool { return !f.InPlace })
	differs := func(f File) bool { return !f.InPlace && !holds(root, filepath.Join(name, f.Name), f) }
	if len(inPlace) == 0 || !strings.HasPrefix(name, generation) || slices.ContainsFunc(files, differs) {
		return nil
	}

	at, err := root.OpenRoot(name + "/.")
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	defer at.Close()
	return replace(at, inPlace)
}

func writeGeneration(root *os.Root, name, before string, files []File) error {
	if err := root.Mkdir(name, 0o700); err != nil {
		return fmt.Errorf("creating a directory for the files: %w", withoutPath(err))
	}
	at, err := root.OpenRoot(name + "/.")
	if err != nil {
		return err
	}
	defer at.Close()
	d, err := at.Open(".")
	if err != nil {
		return err
	}
	defer d.Close()
	if _, err := d.ReadDir(1); !errors.Is(err, io.EOF) { // the chmod below must not open up some other folder
		return fmt.Errorf("another process replaced the new directory %s before the files were written", name)
	}
	for _, f := range files {
		if old := filepath.Join(before, f.Name); f.Carry && holds(root, old, f) &&
			root.Link(old, filepath.Join(name, f.Name)) == nil {
			continue
		}
		if err := create(at, f.Name, f); err != nil {
			return err
		}
	}
	if err := errors.Join(d.Chmod(0o755), d.Sync()); err != nil { // each file has its own mode
		return fmt.Errorf("completing the directory for the files: %w", withoutPath(err))
	}
	return nil
}

// create writes a new file. It fails if the name exists, even as a link.
func create(root *os.Root, name string, f File) error {
	out, err := root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("writing %s: %w", f.Name, err)
	}
	defer out.Close()
	if _, err := out.Write(f.Data); err != nil {
		return fmt.Errorf("writing %s: %w", f.Name, withoutPath(err))
	}
	inherited := f.Inherit || f.InheritOwner || f.adopted != nil
	if f.GID != 0 {
		if err := out.Chown(-1, f.GID); err != nil && !inherited {
			return fmt.Errorf("setting the group of %s: %w", f.Name, withoutPath(err))
		} else if err != nil {
			f.Mode &^= 0o070 // those rights were meant for another group
		}
	}
	if a := f.adopted; a != nil && a.acl != nil && f.Mode == a.mode.Perm() {
		if err := unix.Fsetxattr(int(out.Fd()), aclAttribute, a.acl, 0); err != nil {
			return fmt.Errorf("setting the ACL of %s: %w", f.Name, err)
		}
	}
	if err := out.Chmod(f.Mode); err != nil {
		return fmt.Errorf("setting the mode of %s: %w", f.Name, withoutPath(err))
	}
	if err := out.Chown(cmp.Or(f.UID, -1), -1); err != nil && f.UID != 0 && !inherited {
		return fmt.Errorf("setting the owner of %s, which needs root: %w", f.Name, withoutPath(err))
	}
	if err := out.Sync(); err != nil {
		return fmt.Errorf("writing %s: %w", f.Name, withoutPath(err))
	}
	return nil
}

// withoutPath returns the cause of a file's error. The path has the random name of a generation, so each attempt would
// seem to fail in a new way, and would be logged again.
func withoutPath(err error) error {
	if failure, ok := errors.AsType[*fs.PathError](err); ok {
		return failure.Err
	}
	if failure, ok := errors.AsType[*os.LinkError](err); ok {
		return failure.Err
	}
	return err
}

// replace writes regular files. It writes all before it renames any, so a full disk changes nothing. A reader, or a
// crash, between two renames finds some old files and some new.
func replace(root *os.Root, files []File) error {
	removeNext := func() {
		for _, f := range files {
			_ = root.Remove(f.Name + nextSuffix) // create reports one that stays
		}
	}
	removeNext()
	defer removeNext()
	for _, f := range files {
		info, err := root.Lstat(f.Name)
		if err == nil && info.IsDir() {
			return fmt.Errorf("%w: %s is a directory. Move it away", identity.ErrExists, f.Name)
		}
		inherits := (f.Inherit || f.InheritOwner) && f.adopted == nil
		if err == nil && inherits && info.Mode().IsRegular() && !mayBePlanted(root, info) {
			st := info.Sys().(*syscall.Stat_t)
			if f.UID, f.GID = int(st.Uid), int(st.Gid); f.Inherit {
				f.Mode = info.Mode().Perm()
			}
		}
		if err := create(root, f.Name+nextSuffix, f); err != nil {
			return err
		}
	}
	for _, f := range files {
		if err := root.Rename(f.Name+nextSuffix, f.Name); err != nil {
			return err
		}
	}
	return nil
}

// mayBePlanted reports whether a file is a stranger's in a folder like /tmp, where anybody could have made it to get
// the key. The kernel's protected_regular has the same rule.
func mayBePlanted(root *os.Root, file fs.FileInfo) bool {
	folder, err := root.Stat(".")
	if err != nil {
		return true
	}
	owner := file.Sys().(*syscall.Stat_t).Uid
	return folder.Mode()&fs.ModeSticky != 0 && folder.Mode()&0o002 != 0 &&
		owner != folder.Sys().(*syscall.Stat_t).Uid && int(owner) != os.Geteuid()
}

// relink replaces a link atomically.
func relink(root *os.Root, name, target string) error {
	if old, err := root.Readlink(name); err == nil && old == target {
		return nil
	}
	next := name + nextSuffix
	if err := root.Remove(next); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("linking %s: %w", name, err)
	}
	if err := root.Symlink(target, next); err != nil {
		return fmt.Errorf("linking %s: %w", name, withoutPath(err))
	}
	if err := root.Rename(next, name); err != nil {
		return fmt.Errorf("linking %s: %w", name, err)
	}
	return nil
}

// remove unlinks a file's name, and the file in every generation. With wipe it also overwrites the file.
//
// It overwrites only after the last unlink, because generations share a carried file. Neither a program that opens it
// meanwhile nor the next process after a crash may find zeros under its name.
func remove(root *os.Root, name string, wipe bool) error {
	entries, err := fs.ReadDir(root.FS(), ".")
	errs := []error{err, root.Remove(name)}
	var unlinked []*os.File
	for _, e := range entries {
		if !e.IsDir() || !strings.HasPrefix(e.Name(), generation) {
			continue
		}
		path := filepath.Join(e.Name(), name)
		if wipe {
			if f, err := root.OpenFile(path, os.O_WRONLY|syscall.O_NONBLOCK, 0); err == nil {
				unlinked = append(unlinked, f)
			}
		}
		errs = append(errs, root.Remove(path))
	}

	for _, f := range unlinked {
		errs = append(errs, overwrite(f), f.Close())
	}
	return errors.Join(slices.DeleteFunc(errs, func(err error) bool { return errors.Is(err, fs.ErrNotExist) })...)
}

func overwrite(f *os.File) error {
	info, err := f.Stat()
	if err == nil {
		_, err = f.Write(make([]byte, min(info.Size(), 1<<20)))
	}
	return err
}
