package setup

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/internal/parse/input"
)

// keyFile is a key that the member needs in a file.
type keyFile struct {
	path  string
	key   []byte
	found fs.FileInfo // of the file that holds this key already, or nil
}

func (p *production) clearKeys() {
	clear(p.given)
	for _, k := range p.keys {
		clear(k.key)
	}
}

// planKeys decides on a member's keys, and on the settings that name them. It makes all checks, so that a failure
// changes nothing.
func (a *Answers) planKeys(stdin io.Reader) error {
	s := &a.production.settings
	sealKeyIsShared := slices.Contains(a.sharedKeys, "seal.key")
	if !a.found.configured && !sealKeyIsShared {
		s.sealKey = a.ownSealKey()
	}
	if !a.found.configured && a.Production {
		if !slices.Contains(a.sharedKeys, "backup.dir") {
			s.backupDir = packageBackupDir
		}
		if err := a.checkNewSettings(); err != nil {
			return err
		}
	}

	// Without backups, init looks only after the seal key that it has chosen itself.
	if a.Production || (s.sealKey == a.ownSealKey() && !sealKeyIsShared) {
		if err := a.planSealKey(); err != nil {
			return err
		}
	}
	return a.planBackupKey(stdin)
}

// ownSealKey is the seal key that init gives a member, unless the shared file names one.
func (a *Answers) ownSealKey() string { return keyURI(filepath.Join(a.Dir, "kek")) }

// planSealKey keeps an existing key. It makes none beside a keyring, which a new key could never open. The new file
// would also hide that the right one is missing, as when its volume is not mounted.
func (a *Answers) planSealKey() error {
	path := keyPath(a.production.settings.sealKey)
	if path == "" {
		return nil
	}
	k, err := a.inspectKeyFile("seal.key", path)
	if err != nil {
		return err
	}

	if k.found == nil {
		keyring := filepath.Join(a.found.dataDir, "keyring")
		hasKeyring, err := exists(keyring)
		if err != nil {
			return err
		}
		if hasKeyring {
			return fmt.Errorf("%w: the seal key %s does not exist, and a new key could not decrypt %s. Nothing was "+
				"changed. Restore the key file. If it is lost, move the data directory away, and rebuild the member "+
				"(docs/operate/rebuild.md). If the member still uses another key, follow %s",
				identity.ErrPrecondition, path, keyring, convertSealPage)
		}
		k.key = make([]byte, keyfile.KeyBytes)
		rand.Read(k.key)
	}
	a.production.keys = append(a.production.keys, k)
	return nil
}

// inspectKeyFile reads the key at path, or checks that one can be put there.
func (a *Answers) inspectKeyFile(name, path string) (keyFile, error) {
	if !a.found.configured && a.packagedUser() != nil && hiddenFromUnit(path) {
		return keyFile{}, fmt.Errorf("%w: the member's service cannot see %s (%s). Choose a file in %s",
			identity.ErrInvalid, path, name, a.Dir)
	}

	info, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		// A missing directory may be a volume that is not mounted, so init creates only its own.
		if _, err := os.Stat(filepath.Dir(path)); err != nil && filepath.Dir(path) != a.Dir {
			return keyFile{}, fmt.Errorf("%w: cannot create %s (%s): %w. Create or mount its directory",
				identity.ErrPrecondition, path, name, err)
		}
		return keyFile{path: path}, nil
	case err != nil:
		return keyFile{}, fmt.Errorf("reading %s: %w", name, err)
	case !info.Mode().IsRegular():
		return keyFile{}, fmt.Errorf("%w: %s (%s) is not a regular file, so the member could not use it. Put the key "+
			"itself there", identity.ErrPrecondition, path, name)
	}

	file, err := input.ReadFile(path, keyfile.MaxBytes)
	defer clear(file)
	if err != nil {
		return keyFile{}, fmt.Errorf("reading %s: %w", name, err)
	}
	key, ok := keyfile.Decode(file)
	if !ok {
		return keyFile{}, fmt.Errorf("%w: %s (%s) must contain %s, and init never replaces a key file. Restore it "+
			"from your copy. If it has never been used, move it away", identity.ErrPrecondition, path, name,
			keyfile.Forms)
	}
	return keyFile{path: path, key: key, found: info}, nil
}

// storeKeys writes the keys raw, whichever encoding they were given in.
func (a *Answers) storeKeys(out io.Writer) error {
	for _, k := range a.production.keys {
		if k.found != nil && a.found.joined { // the files of a member that has run stay exactly as they are
			continue
		}
		owner, err := a.keyOwner(k)
		if err != nil {
			return err
		}
		if k.found != nil && k.found.Size() == keyfile.KeyBytes && k.found.Mode().Perm()&0o077 == 0 &&
			ownerOf(k.found) == owner {
			continue
		}

		if err := k.write(owner); err != nil {
			return fmt.Errorf("writing %s: %w", k.path, err)
		}
		a.result.Changed = true
		fmt.Fprintln(out, "Wrote", k.path)
	}
	return nil
}

// keyOwner returns the user ID of the member. Its own files show that best, since a drop-in may have changed the user.
func (a *Answers) keyOwner(k keyFile) (int, error) {
	if info, err := os.Lstat(filepath.Join(a.found.dataDir, "member.json")); err == nil {
		return ownerOf(info), nil
	}
	if k.found != nil && a.found.configured && ownerOf(k.found) != 0 {
		return ownerOf(k.found), nil
	}
	if u := a.packagedUser(); u != nil {
		return strconv.Atoi(u.Uid)
	}
	if k.found != nil {
		return ownerOf(k.found), nil
	}
	return os.Geteuid(), nil
}

// write gives the file its name last, so a crash leaves either no new file or one that the member can use. If the key
// was found there, only its form, mode and owner change. Otherwise a link creates the name, because unlike a rename it
// fails if another process has put a key there meanwhile.
func (k keyFile) write(owner int) error {
	dir := filepath.Dir(k.path)
	tmp, err := os.CreateTemp(dir, "."+filepath.Base(k.path)+".*.tmp")
	if err != nil {
		return err
	}
	defer os.Remove(tmp.Name())

	_, err = tmp.Write(k.key)
	if err := errors.Join(err, tmp.Chmod(0o600), tmp.Chown(owner, -1), tmp.Sync(), tmp.Close()); err != nil {
		return err
	}

	place := os.Link
	if k.found != nil {
		place = os.Rename
	}
	if err := place(tmp.Name(), k.path); err != nil {
		return err
	}
	return durable.SyncDir(dir)
}
