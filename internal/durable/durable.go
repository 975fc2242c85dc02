// Package durable holds what it takes to trust a local file: writes that survive a power cut, folders and files nobody
// else on the machine can read, and the lock that keeps a second process out. It also reads and writes small JSON
// files that have a version.
package durable

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
)

var (
	// ErrLocked is wrapped by Lock when another process holds the lock.
	ErrLocked = errors.New("locked by another process")
	// ErrLoose is wrapped when a file or folder can be read or changed by others than its owner.
	ErrLoose = errors.New("loose permissions")
	// ErrTooLarge is wrapped by ReadPrivateFile when a file is larger than its caller allows.
	ErrTooLarge = errors.New("file too large")
)

// ModeError marks an error whose cause is that the mode of Path gives other users access.
type ModeError struct {
	Path string
	Err  error // its text names the path already
}

func (e *ModeError) Error() string { return e.Err.Error() }
func (e *ModeError) Unwrap() error { return e.Err }

// refusal is an error of a kind such as ErrLoose. Its text has the cause already, so it does not repeat the kind's.
type refusal struct {
	kind error
	text string
}

func refuse(kind error, format string, args ...any) error {
	return &refusal{kind, fmt.Sprintf(format, args...)}
}

func (r *refusal) Error() string { return r.text }
func (r *refusal) Unwrap() error { return r.kind }

// WriteFile replaces the file at path with data, all or nothing: after a crash at any moment the path holds
// either the old bytes or the new ones, and once WriteFile has returned nil, the new ones.
//
// A crash before the rename leaves a file ".NAME.*.tmp" beside it, which nothing reads.
func WriteFile(path string, data []byte, perm os.FileMode) (err error) {
	dir := filepath.Dir(path)
	// CreateTemp makes the file 0600: a secret is never readable by others, not even before the chmod.
	tmp, err := os.CreateTemp(dir, "."+filepath.Base(path)+".*.tmp")
	if err != nil {
		return fmt.Errorf("writing %s: creating a temporary file: %w", path, err)
	}
	defer func() {
		if err != nil {
			tmp.Close()
			os.Remove(tmp.Name())
		}
	}()
	if _, err = tmp.Write(data); err != nil {
		return fmt.Errorf("writing %s: %w", path, err)
	}
	if err = tmp.Chmod(perm); err != nil {
		return fmt.Errorf("writing %s: setting its mode: %w", path, err)
	}
	if err = tmp.Sync(); err != nil {
		return fmt.Errorf("writing %s: syncing: %w", path, err)
	}
	if err = tmp.Close(); err != nil {
		return fmt.Errorf("writing %s: closing: %w", path, err)
	}
	if err = os.Rename(tmp.Name(), path); err != nil {
		return fmt.Errorf("writing %s: %w", path, err)
	}
	return SyncDir(dir)
}

// SharedDir is PrivateDir for a folder on a volume that other pods may mount, and whose files those pods may safely
// see. The folder may be open to this process's own group. The kubelet opens a whole volume to a pod's fsGroup, and may
// do so again for each new pod.
func SharedDir(path string) error {
	err := PrivateDir(path)
	if errors.Is(err, ErrLoose) && OfOwnGroup(path) {
		return nil
	}
	return err
}

func readAtMost(f io.Reader, path string, max int64) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(f, max+1))
	if err != nil {
		return nil, fmt.Errorf("reading private file %s: %w", path, err)
	}
	if int64(len(data)) > max {
		clear(data)
		return nil, refuse(ErrTooLarge, "%s has more than %d bytes. Check that it is the right file", path, max)
	}
	return data, nil
}
