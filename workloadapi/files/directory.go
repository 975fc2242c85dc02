package files

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/internal/generations"
)

// CheckInterval is how often a command compares its files with the disk. It is shorter than the usual pause before a
// supervisor restarts a program that has failed for lack of its files.
const CheckInterval = time.Second

// Directory reconciles a directory with the files that it should hold. Its owner calls Sync after every event, and
// also at intervals, because other programs remove and change files. systemd, for example, does so for
// RuntimeDirectory= and RemoveIPC=.
//
// A Directory never restores a file that its owner no longer passes to Sync. It keeps only hashes of the files, unless
// it is lent. It is safe for concurrent use.
type Directory struct {
	Path string
	Mode fs.FileMode  // of the directories that are created if they are missing; the default is 0755
	Log  *slog.Logger // is told of repairs, and of old generations that cannot be deleted; may be nil

	// Plain writes regular files, which are renamed one by one, in place of generations.
	Plain bool
	// Wipe overwrites a withdrawn file for those who have it open. Nobody else may be able to write to the directory,
	// because another user could put a link to any file there.
	Wipe bool
	// Exclusive makes changes fail while another process has such a Directory for the path. Call Unlock at the end.
	Exclusive bool
	// Check, if set, gets the directory each time that it is opened. Its error rejects the directory. It must not
	// call the Directory's methods.
	Check func(*os.Root) error

	mu         sync.Mutex
	synced     bool     // a write has succeeded
	written    []record // the files of the last such write
	generation access   // of the generation that has them
	lent       int      // the loans of Lend that have not ended
	locked     *os.File // nil unless Exclusive
}

// Sync makes the directory hold these files. It reports whether their content differs from that of the last successful
// call, which is when a program must read them again. A repair is no such change.
//
// A file that the last call had and this one lacks is withdrawn, even if the write fails. A repair writes new files. It
// never changes the owner or the mode of a file that is there, which may be another user's link to any file.
func (d *Directory) Sync(files []File) (changed bool, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	root, err := d.open(cmp.Or(d.Mode, 0o755))
	if err != nil {
		return false, fmt.Errorf("creating the directory: %w", err)
	}
	defer root.Close()

	if d.Exclusive {
		if err := d.lock(root); err != nil {
			return false, fmt.Errorf("in %s: %w", d.Path, err)
		}
	}

	changed = !d.synced || !slices.EqualFunc(d.written, files, hasContent)
	given := files
	if !changed {
		if d.matches(root) {
			return false, nil
		}
		files = d.asAdopted(files)
	}

	previous, _ := root.Readlink(DataLink) // write reports an unreadable link
	if err := errors.Join(d.withdraw(root, d.namesNotIn(files)), d.write(root, files)); err != nil {
		return false, fmt.Errorf("in %s: %w", d.Path, err)
	}
	d.remember(root, given, files)

	var kept []string
	if changed {
		kept = []string{previous} // so that its readers can finish
	} else { // the damaged generation goes, because it may have a key that is open to everybody
		d.warn("restored files that another program had removed or changed")
	}
	if d.Plain {
		return changed, nil
	}

	// An old generation may belong to another user, or be open over NFS. The new files are in place all the same, and
	// an error would keep their program from being reloaded.
	if err := prune(root, kept...); err != nil {
		d.warn("cannot delete outdated files, which may include a key. Delete them by hand", "error", err)
	}
	return changed, nil
}

func (d *Directory) warn(message string, attributes ...any) {
	if d.Log != nil {
		d.Log.With("directory", d.Path).Warn(message, attributes...)
	}
}

// IsCurrent reports whether the disk has the files of the last successful Sync.
func (d *Directory) IsCurrent() bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	root, err := d.open(dontCreate)
	if err != nil {
		return false
	}
	defer root.Close()
	return d.synced && d.matches(root)
}

// Lend lets a command of the user's edit the files, and set their owners, modes and ACLs, until end is called. What it
// has made of them counts as correct until Sync gets other content, and a repair restores it. A missing file never
// counts as correct, because a command that restarts a service can make systemd remove the files.
func (d *Directory) Lend() (end func()) {
	count := func(n int) {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.lent += n
	}
	count(1)
	return func() {
		d.IsCurrent() // which adopts the command's last changes
		count(-1)
	}
}

// Withdraw removes files from every generation, also if an earlier process has written them. It needs no free space.
// It cannot reach the readers of a file whose generations are all gone. A missing file or directory is no error.
func (d *Directory) Withdraw(names ...string) error {
	if len(names) == 0 {
		return nil
	}
	return d.ifPresent(func(root *os.Root) error {
		if d.Exclusive && !d.synced { // the files may be another process's; any other error must not keep a key there
			if err := d.lock(root); errors.Is(err, identity.ErrExists) {
				return err
			}
		}
		return d.withdraw(root, names)
	})
}

// Remove withdraws files, and deletes the directory with everything in it.
func (d *Directory) Remove(names ...string) error {
	return d.ifPresent(func(root *os.Root) error { return errors.Join(d.withdraw(root, names), os.RemoveAll(d.Path)) })
}

// Prune deletes all generations but the newest, and the expired links that have replaced earlier ones.
func (d *Directory) Prune() error {
	return d.ifPresent(func(root *os.Root) error { return prune(root) })
}

func (d *Directory) ifPresent(do func(*os.Root) error) error {
	d.mu.Lock()
	defer d.mu.Unlock()

	root, err := d.open(dontCreate)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	defer root.Close()
	return do(root)
}

func (d *Directory) open(create fs.FileMode) (*os.Root, error) {
	root, err := openFolder(d.Path, create)
	if err != nil || d.Check == nil {
		return root, err
	}
	if err := d.Check(root); err != nil {
		root.Close()
		return nil, err
	}
	return root, nil
}

func (d *Directory) write(root *os.Root, files []File) error {
	if d.Plain {
		return replace(root, files)
	}
	return publish(root, files)
}

func (d *Directory) namesNotIn(files []File) (names []string) {
	for _, r := range d.written {
		if !slices.ContainsFunc(files, func(f File) bool { return f.Name == r.name }) {
			names = append(names, r.name)
		}
	}
	return names
}

func (d *Directory) withdraw(root *os.Root, names []string) (err error) {
	for i, r := range d.written {
		if slices.Contains(names, r.name) {
			d.written[i].withdrawn, d.written[i].adopted = true, nil
		}
	}
	for _, name := range names {
		err = errors.Join(err, remove(root, name, d.Wipe))
	}
	return err
}

// remember takes the owners and modes from the disk, and not from files. Some file systems ignore what is asked for,
// and their files would otherwise be repaired for ever.
func (d *Directory) remember(root *os.Root, given, files []File) {
	d.synced, d.written, d.generation = true, nil, accessOf(root, DataLink)
	for i, f := range files {
		d.written = append(d.written, record{
			name: f.Name, size: int64(len(f.Data)), sum: sha256.Sum256(f.Data), access: accessOf(root, f.Name),
			given: sha256.Sum256(given[i].Data), adopted: f.adopted,
		})
	}
}

// matches compares the disk with the last write. During a loan it adopts the files that it finds.
func (d *Directory) matches(root *os.Root) bool {
	lent := d.lent > 0
	if lent {
		d.generation = accessOf(root, DataLink)
	}

	ok := d.Plain || accessOf(root, DataLink) == d.generation
	for i := range d.written {
		ok = d.written[i].matches(root, lent) && ok
	}
	return ok
}

// asAdopted returns the files of a repair, which are in the order of the last write.
func (d *Directory) asAdopted(files []File) []File {
	files = slices.Clone(files)
	for i, r := range d.written {
		if f, a := &files[i], r.adopted; a != nil {
			f.adopted, f.Data, f.Mode, f.UID, f.GID = a, a.data, a.mode.Perm(), a.uid, a.gid
		}
	}
	return files
}

// prune deletes all generations but the newest and the kept ones.
func prune(root *os.Root, kept ...string) error {
	newest, err := root.Readlink(DataLink)
	if err != nil {
		return fmt.Errorf("cannot remove outdated files, because the \"..data\" symlink to the current files is "+
			"unreadable: %w", err)
	}
	return generations.Retire(root, append(kept, newest)...)
}
