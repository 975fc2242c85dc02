package relay

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"path/filepath"

	"countersign.io/countersign/api"
	"countersign.io/countersign/internal/durable"
)

const revokedName = "revoked.json"

type revokedFile struct {
	Version int `json:"version"`
	api.Revoked
}

// Revoked returns the revoked authorities, or nil while neither a member nor the state folder has told, and a channel
// that is closed when they have changed.
func (r *Relay) Revoked() (*api.Revoked, <-chan struct{}) {
	changed := r.revokedChanged.Changed()
	return r.revoked.Load(), changed
}

// AddRevoked applies a member's list. It does not wait for the disk, and neither do the proxies.
func (r *Relay) AddRevoked(answer api.Revoked) {
	r.mu.Lock()
	defer r.mu.Unlock()
	list := r.revoked.Load().Merge(answer)
	if r.revoked.Swap(list) == list {
		return
	}
	r.revokedChanged.Notify()
	if r.files.dir != "" && !r.stopping.Load() {
		save := r.saveTask("save the revoked authorities",
			"could not write the revoked authorities to the state directory: trying again")
		r.running.Go(func() { save.Retry(r.ctx, func(context.Context) error { return r.saveRevoked(list) }) })
	}
}

// saveRevoked writes the list unless it is outdated. A failure leaves the old file, which is better than none.
func (r *Relay) saveRevoked(list *api.Revoked) error {
	r.savingRevoked.Lock()
	defer r.savingRevoked.Unlock()
	if r.revoked.Load() != list {
		return nil
	}
	if len(list.IDs) == 0 {
		r.files.remove(revokedName)
		return nil
	}
	data, err := json.Marshal(revokedFile{fileVersion, *list})
	if err = cmp.Or(err, durable.PrivateDir(r.files.dir)); err == nil {
		err = r.files.write(filepath.Join(r.files.dir, revokedName), data, 0o600)
	}
	return err
}

// restoreRevoked takes a missing file for an empty list. After an error the list is unknown, so new proxies wait for a
// member.
func (r *Relay) restoreRevoked() error {
	defer r.revokedChanged.Notify()
	var f revokedFile
	err := durable.ReadJSON(filepath.Join(r.files.dir, revokedName), maxFileBytes, &f, fileVersion)
	if errors.Is(err, fs.ErrNotExist) {
		r.revoked.Store(&api.Revoked{})
		return nil
	}
	if err != nil {
		return err
	}
	if len(f.IDs) == 0 {
		return errors.New("the agent's saved list of revoked CAs is damaged (the file is empty)")
	}
	r.revoked.Store(&f.Revoked)
	return nil
}
