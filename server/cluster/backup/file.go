package backup

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// File is a file that appears under its name atomically.
type File struct {
	*os.File
	path    string
	replace bool
}

// Create makes a file (mode 0600) that Commit gives its name. Until then it is ".NAME.*.tmp" in the same folder, as a
// crash would leave it. Unless replace is set, a file of that name is refused, now and at Commit, with
// identity.ErrExists.
func Create(path string, replace bool) (*File, error) {
	if _, err := os.Lstat(path); !replace && !errors.Is(err, fs.ErrNotExist) {
		if err != nil {
			return nil, fmt.Errorf("creating %s: %w", path, err)
		}
		return nil, exists(path)
	}
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*.tmp") // 0600
	if err != nil {
		return nil, fmt.Errorf("creating %s: %w", path, err)
	}
	return &File{File: f, path: path, replace: replace}, nil
}

func exists(path string) error {
	return fmt.Errorf("%w: %s. Choose another file name, or use --force to replace it", identity.ErrExists, path)
}

// Abort removes an unfinished file; after Commit it does nothing.
func (f *File) Abort() {
	if f.File != nil {
		f.Close()
		os.Remove(f.Name())
		f.File = nil
	}
}

// Commit makes the content durable and gives it its name. When it returns nil, a crash leaves the file.
func (f *File) Commit() error {
	defer f.Abort()
	if err := f.Sync(); err != nil {
		return fmt.Errorf("writing %s: syncing: %w", f.path, err)
	}
	if err := f.Close(); err != nil { // Windows cannot rename an open file
		return fmt.Errorf("writing %s: closing: %w", f.path, err)
	}
	if err := f.rename(); err != nil {
		return err
	}
	f.File = nil
	return durable.SyncDir(filepath.Dir(f.path))
}

func (f *File) rename() error {
	if f.replace {
		return os.Rename(f.Name(), f.path)
	}
	err := renameNoReplace(f.Name(), f.path)
	if errors.Is(err, errors.ErrUnsupported) {
		if err = os.Link(f.Name(), f.path); err == nil {
			return os.Remove(f.Name())
		}
	}
	if errors.Is(err, fs.ErrExist) {
		return exists(f.path)
	}
	if err != nil {
		return fmt.Errorf("renaming the temporary file to %s: %w", f.path, err)
	}
	return nil
}
