package durable

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// This file keeps a refused copy of a member's folder from starting again. Without it, a service manager would
// start the copy until it finds the member down, and the copy would take over with its older log.

// fenceFile is empty: only its presence counts.
const fenceFile = "fenced"

// ErrFenced is wrapped by the error of CheckFence for a fenced folder.
var ErrFenced = errors.New("this member will not start from this data directory, because the same member was found " +
	"running elsewhere with a copy of the directory")

// Fence fences the raft folder dir. It returns reason, followed by what the operator should do.
func Fence(dir string, reason error) error {
	path := filepath.Join(dir, fenceFile)
	if err := WriteFile(path, nil, 0o600); err != nil {
		return fmt.Errorf("%w. This duplicate member could not be blocked from restarting (%w). Disable the service "+
			"on this machine now",
			reason, err)
	}
	return fenceAdvice(reason, path)
}

// CheckFence fails if the raft folder dir is fenced.
func CheckFence(dir string) error {
	path := filepath.Join(dir, fenceFile)
	_, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("cannot read this member's data directory: %w", err)
	}
	return fenceAdvice(ErrFenced, path)
}

// fenceAdvice covers both choices, because only the operator knows which of the two machines is meant to stay.
func fenceAdvice(reason error, path string) error {
	return fmt.Errorf("%w. Keep only one of the two instances. To keep the other instance, disable the service here "+
		"(or join this machine under another name with a new data_dir). To keep this instance, disable the other "+
		"one, make sure that the remaining members are healthy, and remove the file %s", reason, path)
}
