package backups

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/task/probe"
)

// Probe tests backup.dir, and leaves nothing in it.
func Probe(ctx context.Context, c config.Backup) error {
	if !config.IsBucket(c.Dir) {
		if err := tryDirectory(c.Dir); err != nil {
			return fmt.Errorf("cannot write to backup.dir %s: %w", c.Dir, err)
		}
		return nil
	}
	at, err := Locate(c) // a client that is in use would remember its credentials for a while
	if err != nil {
		return err
	}
	// This only lists. A test object would stay for good in a bucket with versions or a retention period.
	upload, err := at.Create(ctx, "countersign-probe", false)
	if err != nil {
		return err
	}
	upload.Abort()
	probe.Describe(ctx, "the bucket can be listed; only a backup tests the right to write")
	return nil
}

// tryDirectory writes to a file that has no name. The first backup creates a missing directory, so its parent counts.
func tryDirectory(dir string) error {
	f, err := os.OpenFile(dir, os.O_WRONLY|unix.O_TMPFILE, 0o600)
	switch {
	case errors.Is(err, fs.ErrNotExist) && dir != filepath.Dir(dir):
		return tryDirectory(filepath.Dir(dir))
	case errors.Is(err, errors.ErrUnsupported), errors.Is(err, unix.EISDIR): // such as NFS
		return unix.Access(dir, unix.W_OK|unix.X_OK)
	case err != nil:
		return err
	}
	_, err = f.Write([]byte{0})
	return errors.Join(err, f.Close())
}
