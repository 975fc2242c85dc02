// Package files keeps an identity in a folder, for programs that read files.
//
// A certificate must never be seen with another certificate's key, so all files change together, as in a Kubernetes
// volume. Each generation has its own folder, ..data links to the newest, and svid.pem and the others link through
// ..data. The previous generation stays until the next change. A program that reads several files should open the
// folder ..data once, or reload when it is told that all files are in place.
package files

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

const (
	DataLink   = "..data" // links to the newest generation
	generation = "..at-"  // followed by a random suffix
)

// File is one file of a generation. Its name has no slash, does not begin with two dots or end in .next.
type File struct {
	Name string
	Data []byte
	Mode os.FileMode
	GID  int // 0: the default group
}

// Publish makes files the newest generation in dir. A crash leaves the one before, and a folder that the next call
// removes.
func Publish(dir string, files []File) (err error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return fmt.Errorf("making the folder: %w", err)
	}
	for _, f := range files { // never replace a file that someone else put there
		if info, err := os.Lstat(filepath.Join(dir, f.Name)); err == nil && info.Mode().Type() != fs.ModeSymlink {
			return fmt.Errorf("%w: %s is there and is no link of ours: move it away, or name another folder",
				identity.ErrExists, filepath.Join(dir, f.Name))
		}
	}
	at, err := os.MkdirTemp(dir, generation)
	if err != nil {
		return fmt.Errorf("making a folder for the files: %w", err)
	}
	defer func() {
		if err != nil {
			os.RemoveAll(at)
		}
	}()
	if err := os.Chmod(at, 0o755); err != nil { // the key is 0600
		return err
	}
	for _, f := range files {
		if err := durable.WriteFile(filepath.Join(at, f.Name), f.Data, f.Mode); err != nil {
			return err
		}
		if f.GID != 0 { // readers cannot find the file before it is linked below
			if err := os.Lchown(filepath.Join(at, f.Name), -1, f.GID); err != nil {
				return fmt.Errorf("giving %s to its group: %w", f.Name, err)
			}
		}
	}
	before, err := os.Readlink(filepath.Join(dir, DataLink))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("reading the link to the newest files: %w", err)
	}
	if err := relink(filepath.Join(dir, DataLink), filepath.Base(at)); err != nil {
		return err
	}
	for _, f := range files {
		if err := relink(filepath.Join(dir, f.Name), filepath.Join(DataLink, f.Name)); err != nil {
			return err
		}
	}
	return removeOld(dir, filepath.Base(at), before) // readers of the previous generation may finish
}

// relink replaces a link atomically.
func relink(path, target string) error {
	if old, err := os.Readlink(path); err == nil && old == target {
		return nil
	}
	next := path + ".next"
	if err := os.Remove(next); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("linking %s: %w", path, err)
	}
	if err := os.Symlink(target, next); err != nil {
		return fmt.Errorf("linking %s: %w", path, err)
	}
	if err := os.Rename(next, path); err != nil {
		return fmt.Errorf("linking %s: %w", path, err)
	}
	return nil
}

// removeOld deletes older generations, including their keys.
func removeOld(dir string, kept ...string) error {
	names, err := os.ReadDir(dir)
	if err != nil {
		return fmt.Errorf("looking for older files: %w", err)
	}
	var errs []error
	for _, n := range names {
		if strings.HasPrefix(n.Name(), generation) && !slices.Contains(kept, n.Name()) && n.IsDir() {
			errs = append(errs, os.RemoveAll(filepath.Join(dir, n.Name())))
		}
	}
	return errors.Join(errs...)
}

// Prune deletes all generations but the newest.
func Prune(dir string) error {
	newest, err := os.Readlink(filepath.Join(dir, DataLink))
	if err != nil {
		return fmt.Errorf("reading the link to the newest files: %w", err)
	}
	return removeOld(dir, newest)
}

// Withdraw removes a file from every generation, and overwrites it for those who have it open. A missing file is no
// error.
func Withdraw(dir, name string) error {
	root, err := os.OpenRoot(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	defer root.Close()
	entries, err := fs.ReadDir(root.FS(), ".")
	errs := []error{err, root.Remove(name)}
	for _, e := range entries {
		if e.IsDir() && strings.HasPrefix(e.Name(), generation) {
			errs = append(errs, shred(root, filepath.Join(e.Name(), name)))
		}
	}
	return errors.Join(slices.DeleteFunc(errs, func(err error) bool { return errors.Is(err, fs.ErrNotExist) })...)
}

// shred unlinks first, so that nobody who opens the file later reads zeros.
func shred(root *os.Root, path string) error {
	f, err := root.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return root.Remove(path)
	}
	defer f.Close()
	removed := root.Remove(path)
	info, err := f.Stat()
	if err == nil {
		_, err = f.Write(make([]byte, min(info.Size(), 1<<20)))
	}
	return errors.Join(removed, err)
}
