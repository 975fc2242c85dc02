package datadir

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
	"countersign.io/countersign/store/seal/lostkey"
)

// openKEKs opens seal.key and, if a keyring exists, seal.old_keys. An old key that fails to open is reported only if no
// key opens the keyring.
func (d *Dir) openKEKs(ctx context.Context, c *config.Server) (seal.KEK, []seal.KEK, error) {
	o, client, err := sealkey.Options(c)
	if err != nil {
		return nil, nil, err
	}
	if d.Vault != nil { // of the try before
		_ = d.Vault.Close()
	}
	d.Vault = client
	_, statErr := os.Stat(d.File("keyring"))
	exists := !errors.Is(statErr, fs.ErrNotExist)
	// Do not create a missing key file: a new key would not open the keyring.
	o.MustExist = exists && len(c.Seal.OldKeys) == 0
	current := cmp.Or(c.Seal.Key, "file:"+d.File("kek"))
	kek, err := seal.OpenKEK(ctx, current, o)
	// With other kinds of keys, a missing file is a module or a credential, and the key is not lost.
	if exists && strings.HasPrefix(current, "file:") && errors.Is(err, fs.ErrNotExist) {
		// If the settings were lost too, seal.key has its default, and only the keyring knows the right file.
		return nil, nil, fmt.Errorf(
			"%w: seal.key: %w. This member cannot decrypt its data without the key %s. Restore the key file, or "+
				"correct seal.key. %s",
			identity.ErrPrecondition, err,
			identity.Printable(cmp.Or(sealkey.UsedIn(d.path), current)), lostkey.Advice)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("%w: seal.key: %w", identity.ErrPrecondition, err)
	}
	var old []seal.KEK
	if !exists {
		return kek, nil, nil
	}
	o.MustExist = true
	for _, uri := range c.Seal.OldKeys {
		k, err := seal.OpenKEK(ctx, uri, o)
		if err != nil {
			k = absentKEK{uri, err, func(ctx context.Context) (seal.KEK, error) { return seal.OpenKEK(ctx, uri, o) }}
		}
		old = append(old, k)
	}
	return kek, old, nil
}

// absentKEK is an old key that could not be opened: most often because it is needed no more and was destroyed.
type absentKEK struct {
	uri  string
	err  error
	open func(context.Context) (seal.KEK, error)
}

// URI names the key.
func (k absentKEK) URI() string { return k.uri }

// Wrap fails.
func (k absentKEK) Wrap(context.Context, []byte, []byte) ([]byte, error) { return nil, k.err }

// Unwrap tries once more to open a key whose service was away, and else fails.
func (k absentKEK) Unwrap(ctx context.Context, ciphertext, ad []byte) ([]byte, error) {
	if !worthWaiting(k.err) {
		return nil, k.err
	}
	back, err := k.open(ctx)
	if err != nil {
		return nil, err
	}
	return back.Unwrap(ctx, ciphertext, ad)
}

// openKeyring reads the data keys, and wraps them under seal.key at once where an old key opened them.
func (d *Dir) openKeyring(ctx context.Context, c *config.Server, unattended bool, kek seal.KEK, old []seal.KEK) error {
	ring, by, err := seal.LoadKeyring(ctx, d.File("keyring"), kek, d.TrustDomain, old...)
	if err != nil {
		return fmt.Errorf("%w: opening the keyring: %w", identity.ErrPrecondition, err)
	}
	if dryrun.Active(ctx) {
		return dryrun.ErrStopped
	}
	d.Keyring = ring
	d.DataKeys = &DataKeys{ring: ring, path: d.File("keyring"), td: d.TrustDomain, kek: kek, reseal: d.resealMemberKey}
	if by == kek {
		return nil
	}
	if err := d.DataKeys.Rewrap(ctx); err != nil {
		return fmt.Errorf("cannot re-encrypt this member's keyring with seal.key (the old key is %s): %w",
			by.URI(), err)
	}
	if !unattended {
		return nil
	}
	if err := d.destroyReplacedKEK(c, by.URI()); err != nil {
		return fmt.Errorf("the keyring is now encrypted with seal.key, but deleting the old key failed: %w", err)
	}
	return nil
}

// destroyReplacedKEK deletes the key that a pod kept on its volume, once this start has moved the keyring to a key
// elsewhere. Nobody else can, because the image has no shell. The file is overwritten, since a snapshot of the disk
// includes free blocks, and those may still hold the earlier keyring. A crash before this step leaves a key that no
// longer opens the keyring.
func (d *Dir) destroyReplacedKEK(c *config.Server, replaced string) error {
	isOwn := func(uri string) bool { return sealkey.InFolder(uri, d.path) }
	if !isOwn(replaced) || filepath.Base(replaced) != "kek" || isOwn(c.Seal.Key) || isOwn(c.Backup.Key) {
		return nil
	}

	path := d.File("kek")
	f, err := os.OpenFile(path, os.O_WRONLY|durable.NoFollow, 0)
	if err != nil {
		return err
	}
	defer f.Close()

	// The name goes first, so that a crash cannot leave a key file that anybody could guess.
	if err := os.Remove(path); err != nil {
		return err
	}
	if err := durable.SyncDir(d.path); err != nil {
		return err
	}
	if _, err := f.Write(make([]byte, keyfile.MaxBytes)); err != nil {
		return err
	}
	return f.Sync()
}

// CheckKeyring opens the keyring's file as the next start will.
func (d *Dir) CheckKeyring(ctx context.Context) error {
	kek := d.DataKeys.kek
	if uri := kek.URI(); strings.HasPrefix(uri, "file:") { // it is in memory here: the start reads the file
		var err error
		if kek, err = seal.OpenKEK(ctx, uri, seal.Options{MustExist: true}); err != nil {
			return err
		}
	}
	_, _, err := seal.LoadKeyring(ctx, d.DataKeys.path, kek, d.TrustDomain)
	return err
}

// The pauses between attempts while the service that holds the seal key is unavailable.
const (
	minRetry = time.Second
	maxRetry = 30 * time.Second
)

// worthWaiting reports whether a start should wait for err to end. That includes a refused PIN: if the process exited,
// its supervisor would restart it, and each new process would send the PIN again until the token locked itself.
func worthWaiting(err error) bool {
	return errors.Is(err, seal.ErrAway) || hsm.Refused(err)
}

// waitForKEK retries f while the key's service is unavailable, and reports each failure to Options.Waiting. If that is
// nil, it calls f once.
func (d *Dir) waitForKEK(ctx context.Context, f func() error) error {
	backoff := retry.Backoff{Min: minRetry, Max: maxRetry}
	var pins hsm.Guard
	for {
		err := pins.Try("seal.key", f)
		if d.waiting == nil {
			return err
		}
		if !worthWaiting(err) {
			d.waiting(nil)
			return err
		}
		d.waiting(err)
		if !backoff.Wait(ctx) {
			return fmt.Errorf("waiting for the seal key (seal.key) was interrupted: %w", err)
		}
	}
}
