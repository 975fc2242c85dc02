package controller

import (
	"context"
	"errors"
	"fmt"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// entryWriter changes entries through the admin API, and records each change in the mirror.
type entryWriter struct {
	cfg     *Config
	entries *mirror
}

func (w *entryWriter) create(ctx context.Context, e *adminv1.Entry) error {
	res, err := w.cfg.Admin.CreateEntry(ctx, e)
	if err = w.storeEntry(res, err, "creating an entry"); errors.Is(err, identity.ErrExists) && !w.entries.has(e) {
		// The entry is probably this resource's own, and the response was lost. The next attempt lists the entries
		// again.
		w.entries.all.forget()
		err = fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
	}
	return err
}

func (w *entryWriter) update(ctx context.Context, e *adminv1.Entry) error {
	res, err := w.cfg.Admin.UpdateEntry(ctx, e)
	return w.storeEntry(res, err, "updating entry "+e.Id)
}

func (w *entryWriter) remove(ctx context.Context, id string) error {
	_, err := w.cfg.Admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: id})
	if err = api.FromStatus(err); err != nil && !errors.Is(err, identity.ErrNotFound) {
		return fmt.Errorf("deleting entry %s: %w", id, err)
	}
	w.entries.recordDelete(id)
	return nil
}

// storeEntry stores a returned entry in the mirror.
func (w *entryWriter) storeEntry(e *adminv1.Entry, err error, doing string) error {
	if err != nil {
		return fmt.Errorf("%s: %w", doing, api.FromStatus(err))
	}
	entry, err := api.EntryFromWire(e)
	if err != nil {
		return fmt.Errorf("%s: %w", doing, err)
	}
	entry.CreatedAt = api.TimeFromWire(e.CreatedAt)
	w.entries.recordWrite(entry)
	return nil
}
