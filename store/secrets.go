package store

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable/freepages"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/secretdb"
)

// readSecrets runs a read of the file. The file changes before the view does, so it then waits for the view. Otherwise
// a value could be released under a policy that was deleted before the value was written.
func readSecrets[T any](s *Store, f func(secretdb.DB) (T, error)) (out T, _ error) {
	tx, err := s.db.Begin(false)
	if err != nil {
		return out, fmt.Errorf("%w: reading secrets: %w", identity.ErrUnavailable, err)
	}
	defer tx.Rollback()
	out, err = f(secretdb.In(tx))
	revision := state{tx}.counter(metaApplied)
	tx.Rollback() // a writer may be waiting for it
	if revision > s.Revision() {
		s.AppliedIndex() // waits for the batch
	}
	return out, err
}

// Secret returns a secret without its values, or ErrNotFound.
func (s *Store) Secret(name string) (*secret.Secret, error) {
	return readSecrets(s, func(d secretdb.DB) (*secret.Secret, error) { return d.Get(name) })
}

// SealedSecret returns a version (0: the newest), expired or not, or ErrNotFound. A decision that is made after the
// call is based on a state at least as new.
func (s *Store) SealedSecret(name string, version uint64) (*secret.Sealed, error) {
	return readSecrets(s, func(d secretdb.DB) (*secret.Sealed, error) { return d.Sealed(name, version) })
}

func pageLimit(limit int) int {
	if limit <= 0 {
		return secret.MaxPage
	}
	return min(limit, secret.MaxPage)
}

// SecretNames pages through the names that a prefix covers. Under secret.Root it omits the reserved ones. A limit of 0
// means secret.MaxPage. The last page has no next.
func (s *Store) SecretNames(prefix, after string, limit int) (page []string, next string, err error) {
	page, err = readSecrets(s, func(d secretdb.DB) (names []string, err error) {
		if err = secret.CheckPrefix(prefix); err == nil {
			names, next = d.Names(prefix, after, pageLimit(limit))
		}
		return names, err
	})
	return page, next, err
}

// Secrets is SecretNames with the records.
func (s *Store) Secrets(prefix, after string, limit int) (page []*secret.Secret, next string, err error) {
	page, err = readSecrets(s, func(d secretdb.DB) (out []*secret.Secret, err error) {
		var names []string
		if err = secret.CheckPrefix(prefix); err == nil {
			names, next = d.Names(prefix, after, pageLimit(limit))
		}
		out = make([]*secret.Secret, len(names))
		for i := 0; i < len(names) && err == nil; i++ {
			out[i], err = d.Get(names[i])
		}
		return out, err
	})
	return page, next, err
}

// SecretUsage returns the counters, without a scan. A closed store has no secrets.
func (s *Store) SecretUsage() secret.Usage {
	u, _ := s.CountSecrets()
	return u
}

// CountSecrets is SecretUsage for callers that must not mistake a closed store for an empty one.
func (s *Store) CountSecrets() (secret.Usage, error) {
	return readSecrets(s, func(d secretdb.DB) (secret.Usage, error) { return d.Usage(), nil })
}

// SecretKeysNotUnder returns the next secret.MaxRewraps data keys after a name that are wrapped under another term.
func (s *Store) SecretKeysNotUnder(term uint32, after string) ([]secret.WrappedKey, error) {
	return readSecrets(s, func(d secretdb.DB) ([]secret.WrappedKey, error) {
		return d.KeysNotUnder(term, after, secret.MaxRewraps)
	})
}

// PutSecret stores what secret.Envelope.Seal made. Repeating the last put is no error. It returns secret.ErrConflict if
// another write came first, ErrExhausted at a limit, and ErrPrecondition if the key's term was dropped.
func (w *Writer) PutSecret(ctx context.Context, p secret.Put) (secret.Written, error) {
	if err := p.Check(); err != nil {
		return secret.Written{}, err
	}
	return propose[secret.Written](ctx, w, putSecret, time.Time{}, p)
}

func (a *applier) putSecret(p *secret.Put) (any, error) {
	if p.Size > secret.MaxValueBytes && a.level < level5 { // refused as by a member of level 4
		return nil, secret.CheckValue(p.Name, p.Size)
	}
	if err := a.checkSealed(p.WrappedKey); err != nil {
		return nil, err
	}
	out, err := a.secrets().Put(p, a.index)
	if err == nil {
		a.changed(change{secret: p.Name})
		a.erased = a.erased || out.Dropped != 0
	}
	return out, err
}

// DestroySecret removes one version, or all (0), and returns them. With its last version the secret is gone. If
// ifLastID is set, it must be the secret's (secret.ErrConflict). ErrPrecondition: the version is the newest of several.
func (w *Writer) DestroySecret(ctx context.Context, name string, version uint64,
	ifLastID string) ([]secret.Version, error) {
	if err := secret.CheckName(name); err != nil {
		return nil, err
	}
	return propose[[]secret.Version](ctx, w, destroySecret, time.Time{},
		secretdb.Destroy{Name: name, Version: version, IfLastID: ifLastID})
}

func (a *applier) destroySecret(d *secretdb.Destroy) (any, error) {
	gone, err := a.destroyVersions(d)
	if err == nil {
		a.changed(change{secret: d.Name})
		a.erased = true
	}
	return gone, err
}

type rewrapSecretsData struct {
	Keys []secret.Rewrap `json:"keys"`
}

// RewrapSecrets replaces wrapped keys and returns how many. It skips those that have changed or are gone.
func (w *Writer) RewrapSecrets(ctx context.Context, batch []secret.Rewrap) (int, error) {
	return propose[int](ctx, w, rewrapSecrets, time.Time{}, rewrapSecretsData{batch})
}

func (a *applier) rewrapSecrets(d *rewrapSecretsData) (any, error) {
	n, err := a.secrets().Rewrap(d.Keys, a.checkSealed)
	a.erased = a.erased || n > 0
	return n, err
}

// checkNoSecretsUnder refuses if the data key of a secret is wrapped under one of the terms.
func (a *applier) checkNoSecretsUnder(terms ...uint32) error {
	under := secretdb.In(a.tx).Usage().ByTerm
	for _, n := range terms {
		if under[n] > 0 {
			return fmt.Errorf("%w: data key %d still encrypts %d of the stored secrets, and cannot be deleted until "+
				"they are re-encrypted. To see what each key encrypts, run: `countersign seal status`",
				identity.ErrPrecondition, n, under[n])
		}
	}
	return nil
}

// wipePause keeps a stream of destructions from keeping the store busy, because a wipe visits every page.
const wipePause = 30 * time.Second

// erased asks for a wipe: secrets were removed, and are still in the file's free pages.
func (s *Store) erased() {
	s.unwiped.Store(true)
	s.wipeDue.Notify()
}

// Erasures implements raft.Eraser.
func (s *Store) Erasures() uint64 { return s.erasures.Load() }

// keepWiping wipes after each call of erased, until ctx ends.
func (s *Store) keepWiping(ctx context.Context) {
	wipe := task.Task{
		Name: "wipe destroyed secrets from the disk", Log: s.log,
		Message: "cannot wipe destroyed secrets, which remain encrypted in the state file; retrying",
		Backoff: retry.Backoff{Min: wipePause, Max: wipePause},
	}
	wipe.Every(ctx, wipePause, func(ctx context.Context) error {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-s.wipeDue:
			return s.wipe(ctx)
		}
	})
}

func (s *Store) wipe(ctx context.Context) error {
	s.wiping.Lock()
	defer s.wiping.Unlock()
	if !s.unwiped.Swap(false) {
		return nil
	}
	err := freepages.Wipe(ctx, s.db, &s.applying)
	if err != nil {
		s.erased()
	}
	return err
}

// secretRecord is a secret of a snapshot.
type secretRecord struct{ secretdb.Record }

func (r secretRecord) level() uint32 {
	if r.Newest().Size > secret.MaxValueBytes { // a reserved name has only one version
		return level5
	}
	return level3
}

func (secretRecord) reindex(*loader) error                             { return nil }
func (secretRecord) rewrite(value []byte, _ time.Time) ([]byte, error) { return value, nil }

func (r secretRecord) value() any { return r.Secret }

func (r secretRecord) summarize(s *Summary) uint64 {
	s.Secrets++
	return r.Revision
}
