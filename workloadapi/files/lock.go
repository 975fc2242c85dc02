package files

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

// lockName is locked by the one process that may change ..data. A generation has only its writer's files, so two
// writers would remove each other's.
//
// The lock is on a file of mode 0600, and not on the directory, which every reader could lock to stop the renewals. It
// is a POSIX record lock, because the kernel then names its holder. So nothing is written to the file, which the
// directory's owner may have replaced with a link.
const lockName = "..lock"

// lock takes the lock, unless this Directory has it. It takes it anew if the file or its directory has been removed.
func (d *Directory) lock(root *os.Root) error {
	for range 3 { // the last holder may remove the file between our open and our lock
		if d.holdsLock(root) {
			return nil
		}
		d.closeLock()

		var err error
		if d.locked, err = takeLock(root); err != nil {
			return err
		}
	}
	return fmt.Errorf("cannot lock the directory, because %s is not a regular file or keeps changing. Delete it",
		lockName)
}

func takeLock(root *os.Root) (*os.File, error) {
	const advice = "Give each process its own directory"
	f, err := root.OpenFile(lockName, os.O_RDWR|os.O_CREATE|unix.O_NONBLOCK|unix.O_NOCTTY, 0o600)
	if info, statErr := root.Lstat(lockName); errors.Is(err, fs.ErrPermission) && statErr == nil {
		user, _ := owners(info)
		return nil, fmt.Errorf("%w: a process of user %d has locked this directory. %s. If that process has been "+
			"killed, delete %s", identity.ErrExists, user, advice, lockName)
	} else if err != nil {
		return nil, fmt.Errorf("locking the directory: %w", withoutPath(err))
	}

	// Any other error means that the file system has no locks, which is no reason to write nothing.
	whole := unix.Flock_t{Type: unix.F_WRLCK}
	if err := unix.FcntlFlock(f.Fd(), unix.F_SETLK, &whole); !errors.Is(err, unix.EAGAIN) &&
		!errors.Is(err, unix.EACCES) {
		return f, nil
	}
	defer f.Close()

	holder := "a process in another container or on another machine"
	if unix.FcntlFlock(f.Fd(), unix.F_GETLK, &whole) == nil && whole.Pid > 0 {
		holder = fmt.Sprintf("the process with PID %d", whole.Pid)
	}
	return nil, fmt.Errorf("%w: %s already keeps files in this directory. %s", identity.ErrExists, holder, advice)
}

func (d *Directory) holdsLock(root *os.Root) bool {
	info, err := root.Lstat(lockName)
	return err == nil && d.locked != nil && isSame(d.locked, info) == nil
}

func (d *Directory) closeLock() {
	if d.locked != nil {
		d.locked.Close()
		d.locked = nil
	}
}

// Unlock ends the lock of an Exclusive directory. It removes the lock's file, which a later process of another user
// could not open.
func (d *Directory) Unlock() {
	_ = d.ifPresent(func(root *os.Root) error { // a file that stays does not stop this user's next process
		if !d.holdsLock(root) {
			return nil
		}
		return root.Remove(lockName)
	})

	d.mu.Lock()
	defer d.mu.Unlock()
	d.closeLock()
}
