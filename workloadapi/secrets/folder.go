package secrets

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/workloadapi/files"
	"countersign.io/countersign/workloadapi/internal/generations"
)

const (
	// endsFile is part of each generation, so that a crash cannot pair a value with another's expiry.
	endsFile    = ".ends.json"
	endsVersion = 1
	maxEnds     = 1 << 20 // bytes
	// readersTime is how long a replaced generation stays, for programs that have begun to read it.
	readersTime = 5 * time.Second
	retryWrite  = time.Second
)

// ends tells the next agent how long the files may stay. A zero time means never.
type ends struct {
	Version  int                  `json:"version"`
	Identity time.Time            `json:"identity,omitzero"`
	Secrets  map[string]time.Time `json:"secrets"`
	Leases   map[string]string    `json:"leases,omitempty"`   // with which it keeps the logins
	Receipts map[string]string    `json:"receipts,omitempty"` // and the other values
}

// Folder keeps a Set in files, which are named by the items' keys and change together. Dir must be on a tmpfs, and
// nobody else may write to it.
type Folder struct {
	*Set
	Dir  string
	Mode os.FileMode
	UID  int // of the values; 0: this process's user
	GID  int

	DirMode os.FileMode // see files.Directory for these three
	Check   func(*os.Root) error
	Log     *slog.Logger

	disk    *files.Directory // made by directory
	written int              // Set.edits at the last write
	pruneAt time.Time        // when the previous generation or the oldest link goes; zero: there is none

	// These describe the last write, and so differ from the Set while writes fail.
	delivered         map[string][]byte   // by key, without what has been withdrawn since
	deliveredEnds     map[string]Deadline // by name
	deliveredReceipts map[string]string   // by name

	unremoved map[string]error // by key: why a withdrawn file is still there

	watches map[string]context.CancelFunc // by name; see WatchOutdated
}

func (f *Folder) directory() *files.Directory {
	if f.disk == nil {
		f.disk = &files.Directory{Path: f.Dir, Mode: f.DirMode, Log: f.Log, Wipe: true, Check: f.Check}
	}
	return f.disk
}

// Restore takes up the files of an earlier process. Sync removes what it could not read.
func (f *Folder) Restore() {
	e, ok := f.readEnds()
	if !ok {
		return
	}
	f.until = At(e.Identity)
	var lost []string
	for _, it := range f.items {
		if end, ok := e.Secrets[it.Name]; ok {
			f.expires[it.Name] = At(end)
			if lease := e.Leases[it.Name]; lease != "" {
				f.leases[it.Name] = lease
			}
			if receipt := e.Receipts[it.Name]; receipt != "" {
				f.receipts[it.Name] = receipt
			}
			var err error
			if f.values[it.Key], err = os.ReadFile(filepath.Join(f.Dir, files.DataLink, it.Key)); err != nil {
				lost = append(lost, it.Name)
			}
		}
	}
	for _, name := range lost {
		f.withdraw(name, nil)
	}
	f.noteDelivery(f.Values())
}

func (f *Folder) noteDelivery(values map[string][]byte) {
	f.delivered, f.deliveredEnds, f.deliveredReceipts = values, maps.Clone(f.expires), maps.Clone(f.receipts)
}

func (f *Folder) readEnds() (e ends, ok bool) {
	data, _, err := files.Read(filepath.Join(f.Dir, files.DataLink, endsFile), maxEnds)
	ok = err == nil && durable.DecodeJSON(data, &e, endsVersion) == nil
	return e, ok
}

// Sync makes the files equal to the Set, and returns when it next has work to do. It also repairs the files, so call it
// at intervals even if that time is far off.
func (f *Folder) Sync() (wait time.Duration, err error) {
	wait = f.Expire()
	if f.written != f.edits || !f.directory().IsCurrent() {
		if err := f.write(); err != nil {
			if !f.pruneAt.IsZero() && !time.Now().Before(f.pruneAt) {
				_ = f.directory().Prune() // replaced versions must go all the same, and err says what is wrong
			}
			return min(wait, retryWrite), fmt.Errorf("writing the secrets' files: %w", err)
		}
		f.written, f.pruneAt = f.edits, time.Now().Add(readersTime)
	}
	if f.pruneAt.IsZero() {
		return wait, nil
	}
	if left := time.Until(f.pruneAt); left > 0 {
		return min(wait, left), nil
	}
	if err := f.directory().Prune(); err != nil {
		return min(wait, retryWrite), fmt.Errorf("removing replaced secrets: %w", err)
	}
	f.pruneAt = generations.NextExpiry(f.Dir)
	if !f.pruneAt.IsZero() {
		wait = min(wait, time.Until(f.pruneAt))
	}
	return wait, nil
}

// write withdraws first, because that needs no free space and must not depend on the rest.
func (f *Folder) write() error {
	values := f.Values()
	unheld := slices.DeleteFunc(f.keys(), func(key string) bool {
		_, held := values[key]
		return held
	})
	withdrawErr := f.withdrawFiles(unheld)

	if err := f.publish(values); err != nil {
		ended := f.endedKeys()
		for key := range values {
			if f.unremoved[key] != nil { // its file still has the version that has ended
				ended = append(ended, key)
			}
		}
		slices.Sort(ended)
		return errors.Join(withdrawErr, err, f.withdrawFiles(ended))
	}
	for key := range values {
		delete(f.unremoved, key)
	}
	f.noteDelivery(values)
	return withdrawErr
}

func (f *Folder) withdrawFiles(keys []string) (err error) {
	if f.unremoved == nil {
		f.unremoved = map[string]error{}
	}
	for _, key := range keys {
		delete(f.delivered, key)
		f.unremoved[key] = f.directory().Withdraw(key)
		err = errors.Join(err, f.unremoved[key])
	}
	return err
}

// RemovalError returns why the last Sync could not remove the withdrawn file with this key, or nil.
func (f *Folder) RemovalError(key string) error { return f.unremoved[key] }

// Delivered returns the values that the program can rely on, by key. A new value counts once it has been written, and
// a withdrawal counts even if its file could not be removed. The values must not be modified.
func (f *Folder) Delivered() map[string][]byte { return maps.Clone(f.delivered) }

// IsOutdated reports whether a file has an earlier version of a secret, because the new one has not been written.
func (f *Folder) IsOutdated(name string) bool {
	return slices.ContainsFunc(f.items, func(it Item) bool {
		old, delivered := f.delivered[it.Key]
		return it.Name == name && delivered && !bytes.Equal(old, f.values[it.Key])
	})
}

// WatchOutdated calls start once for each version that stays in a file because its successor cannot be written. The
// watch of all secrets has moved on to the successor, and would not tell of that version's destruction. So start must
// begin a watch that is pinned to the receipt, whose end leads to EndOutdated. A later call cancels that watch's
// context once the file has been replaced or removed.
func (f *Folder) WatchOutdated(ctx context.Context, start func(ctx context.Context, name, receipt string)) {
	if f.watches == nil {
		f.watches = map[string]context.CancelFunc{}
	}
	for _, name := range f.Names() {
		cancel, receipt := f.watches[name], f.deliveredReceipts[name]
		switch outdated := f.IsOutdated(name); {
		case outdated && cancel == nil && receipt != "":
			var watching context.Context
			watching, f.watches[name] = context.WithCancel(ctx)
			start(watching, name, receipt)
		case !outdated && cancel != nil:
			cancel()
			delete(f.watches, name)
		}
	}
}

// EndOutdated notes that the earlier version in a secret's files has been destroyed. The next Sync removes those files,
// unless it can replace them.
func (f *Folder) EndOutdated(name string) {
	if f.IsOutdated(name) {
		f.deliveredEnds[name] = At(time.Now())
	}
}

// endedKeys lists the files that have an earlier version of a secret, if that version has expired or was destroyed.
func (f *Folder) endedKeys() (keys []string) {
	for _, it := range f.items {
		if !f.IsOutdated(it.Name) || !f.deliveredEnds[it.Name].Passed() {
			continue
		}
		keys = append(keys, it.Key)
		if it.Placeholder != nil {
			keys = append(keys, it.Placeholder.Template.Key)
		}
	}
	return keys
}

func (f *Folder) publish(values map[string][]byte) error {
	e := ends{
		Version: endsVersion, Identity: f.until.wall.UTC(), Secrets: map[string]time.Time{}, Leases: f.leases,
		Receipts: f.receipts,
	}
	for name, end := range f.expires {
		e.Secrets[name] = end.wall.UTC()
	}
	data, err := json.Marshal(e)
	if err != nil {
		return err
	}
	// If the values are the same, one rename records the new times. A withdrawal needs a new generation, because
	// programs watch for those.
	list := []files.File{{Name: endsFile, Data: data, Mode: 0o600, InPlace: f.hasSameSecrets()}}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		list = append(list, files.File{Name: key, Data: values[key], Mode: f.Mode, UID: f.UID, GID: f.GID, Carry: true})
	}
	_, err = f.directory().Sync(list)
	return err
}

// hasSameSecrets reports whether the newest generation was written for just the secrets that are held.
func (f *Folder) hasSameSecrets() bool {
	e, ok := f.readEnds()
	return ok && slices.Equal(slices.Sorted(maps.Keys(e.Secrets)), slices.Sorted(maps.Keys(f.expires)))
}

// Remove wipes the files and deletes the folder.
func (f *Folder) Remove() error { return f.directory().Remove(f.keys()...) }
