package backup

import (
	"errors"

	"golang.org/x/sys/unix"
)

// renameNoReplace returns errors.ErrUnsupported if the kernel or the file system cannot do it.
func renameNoReplace(from, to string) error {
	err := unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, unix.RENAME_NOREPLACE)
	if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOSYS) {
		return errors.ErrUnsupported
	}
	return err
}
