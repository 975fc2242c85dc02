package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
)

// Progress lets a command show how far a backup has been read. It wraps r, which holds size bytes, for one stage of
// the work. done is called at the end of that stage. A nil Progress shows nothing.
type Progress func(stage string, r io.Reader, size int64) (wrapped io.Reader, done func())

// Read opens the backup in f with the keys of c, from its start, and passes it to use. A zero td accepts any trust
// domain.
func Read(
	ctx context.Context, c *config.Server, f io.ReadSeeker, td spiffeid.TrustDomain, p Progress, stage string,
	use func(*backup.Backup) error,
) error {
	kek, closeKEK, err := sealkey.OpenBackup(ctx, c)
	if err != nil {
		return explainMissingKey(err, c)
	}
	defer closeKEK()
	size, err := sizeOf(f)
	if err != nil {
		return fmt.Errorf("reading the backup: %w", err)
	}
	r := io.Reader(f)
	if p != nil {
		var done func()
		r, done = p(stage, f, size)
		defer done()
	}
	b, err := backup.Open(ctx, r, kek, td)
	if err != nil {
		return err
	}
	return use(b)
}

// explainMissingKey adds advice to the error for a key file that does not exist. That is the usual case in a restore,
// because by default the key is in the data folder that was lost. Other errors are returned unchanged.
func explainMissingKey(err error, c *config.Server) error {
	uri := cmp.Or(c.Backup.Key, c.Seal.Key)
	missing, ok := errors.AsType[*fs.PathError](err)
	if !ok || !errors.Is(missing, fs.ErrNotExist) || !errors.Is(err, seal.ErrKEK) || !sealkey.IsFile(uri) {
		return err
	}
	return fmt.Errorf("%w: the key that decrypts the backup was not found (%w). Pass your saved copy of the key with "+
		"--key file:/PATH/TO/COPY", identity.ErrPrecondition, missing)
}

// CheckOutlivesMember fails if c names no backup key, and the backup at path opens with the seal key's file. It tries
// that key instead of asking the header, because the file may have moved since the backup was made.
func CheckOutlivesMember(ctx context.Context, c *config.Server, path string) error {
	if c.Backup.Key != "" || !sealkey.IsFile(c.Seal.Key) {
		return nil
	}
	kek, closeKEK, err := sealkey.OpenForBackups(ctx, c, c.Seal.Key)
	if err != nil {
		return err
	}
	defer closeKEK()
	f, err := Open(ctx, c.Backup, path)
	if err != nil {
		return err
	}
	defer f.Close()

	_, err = backup.Open(ctx, f, kek, spiffeid.TrustDomain{})
	if errors.Is(err, seal.ErrOpen) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return fmt.Errorf("%w: the backup %s is intact, but only this member's seal key (%s) decrypts it, so it would be "+
		"useless after the loss of this member. If you have a copy of that file, test the copy with --key. For later "+
		"backups, give the cluster a backup key (docs/operate/backup.md#the-backup-key): "+
		"`countersign backup key set FILE`", identity.ErrPrecondition, path, c.Seal.Key)
}

// ExpectEOF checks that r is at its end. Only the end proves that a backup is complete.
func ExpectEOF(r io.Reader) error {
	n, err := io.Copy(io.Discard, r)
	if err == nil && n > 0 {
		err = fmt.Errorf("%w: the backup is damaged. It has %s of unexpected data at its end. Use another backup",
			identity.ErrInvalid, prose.Count(n, "byte", "bytes"))
	}
	return err
}

// CheckRestorable refuses a state without authorities. Earlier releases could save such a state after a power cut.
func CheckRestorable(authorities int) error {
	if authorities > 0 {
		return nil
	}
	return fmt.Errorf("%w: the backup contains no certificate authority, because it was saved before the member had "+
		"received the cluster's data. Use another backup",
		identity.ErrInvalid)
}

// ReadHeader reads a backup's header and detects a truncated file.
func ReadHeader(f io.ReadSeeker) (backup.Header, error) {
	size, err := sizeOf(f)
	if err != nil {
		return backup.Header{}, fmt.Errorf("reading the backup: %w", err)
	}
	h, chunks, err := backup.ReadHeader(f)
	if err == nil {
		err = checkLength(size, h.FileSize(chunks))
	}
	return h, err
}

// checkLength detects a truncated file without needing its key.
func checkLength(have, want int64) error {
	switch {
	case have < want:
		return &backup.DamageError{
			From: have, To: have,
			Reason: fmt.Sprintf("the file is truncated by %s", prose.Count(want-have, "byte", "bytes")),
		}
	case have > want:
		return &backup.DamageError{
			From: want, To: want, Reason: "the file has extra data after the end of the backup",
		}
	}
	return nil
}

// HeaderOf reads a backup's header without its key. A file that is damaged or is no backup has an empty header. If the
// file cannot be read, HeaderOf returns the error and treats the backup as confirmed, because it may be.
func HeaderOf(ctx context.Context, at Source, name string) (backup.Header, error) {
	unknown := backup.Header{Confirmed: true}
	f, err := at.open(ctx, name)
	if err != nil {
		return unknown, err
	}
	defer f.Close()
	h, err := ReadHeader(f)
	var damage *backup.DamageError
	switch {
	case errors.As(err, &damage):
		return backup.Header{}, nil
	case err != nil: // from a newer release, or unreadable for now
		return unknown, err
	}
	return h, nil
}

// CheckReplace refuses to replace a confirmed backup with an unconfirmed one. A nightly save to one name with --force
// would otherwise lose the good backup after a power cut.
func CheckReplace(ctx context.Context, at Source, name string, by backup.Header) error {
	if by.Confirmed {
		return nil
	}
	path := at.Path(name)
	there, err := HeaderOf(ctx, at, name)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case !there.Confirmed:
		return nil
	case err != nil:
		return fmt.Errorf("%w: %s was not replaced, because the existing backup cannot be checked (%w) and may be "+
			"more complete than the new one. Choose another file name",
			identity.ErrPrecondition, path, err)
	}
	return fmt.Errorf(
		"%w: %s was not replaced, because the new backup may be less complete (no leader confirmed it). Choose "+
			"another file name to keep both backups",
		identity.ErrPrecondition, path)
}

// sizeOf leaves f at its beginning.
func sizeOf(f io.Seeker) (int64, error) {
	size, err := f.Seek(0, io.SeekEnd)
	if err == nil {
		_, err = f.Seek(0, io.SeekStart)
	}
	return size, err
}
