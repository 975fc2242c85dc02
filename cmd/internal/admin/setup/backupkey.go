package setup

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"countersign.io/countersign/cmd/internal/cli"
	systemd "countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/member/sealkey"
)

// This file decides what becomes of --backup-key-file. A first member stores the key wrapped under its seal key, and
// gives it to the cluster once it runs. A member that joins gets it from the cluster. Only where backup.key names a
// file, or the cluster has no key to give, does init install the key as a readable file.

const backupKeyPage = "docs/operate/backup.md#the-backup-key"

// planBackupKey makes all checks, so that a failure changes nothing. It never generates a key, because nobody would
// have a copy of it after the loss of all members. For a member that joins, it needs the token.
func (a *Answers) planBackupKey(stdin io.Reader) (err error) {
	p := &a.production
	if !a.Production && a.BackupKeyFile == "" && (!a.isFirst() || a.found.configured) {
		return nil
	}
	if a.BackupKeyFile != "" && !a.givenKeyIsDeleted() {
		if p.given, err = a.readGivenKey(stdin); err != nil {
			return err
		}
	}

	inCluster, err := a.clustersKey()
	if err != nil {
		return err
	}
	if p.given != nil && inCluster != "" && keyfile.Fingerprint(p.given) != inCluster {
		return fmt.Errorf("%w: --backup-key-file has a different backup key than the cluster has (its fingerprint is "+
			"%s, not %s). Nothing was changed. Members get the key from the cluster, so you can omit that flag. But "+
			"find the right key, because you cannot restore without it (%s)",
			identity.ErrPrecondition, keyfile.Fingerprint(p.given), inCluster, backupKeyPage)
	}

	joinsWithoutKey := a.Role == RoleJoin && inCluster == ""
	if joinsWithoutKey && a.Production && !a.found.configured && p.settings.backupKey == "" {
		// The cluster has no key to give, and the member's scheduled backups need one.
		p.settings.backupKey = keyURI(filepath.Join(a.Dir, "backup.key"))
		if err := a.checkNewSettings(); err != nil {
			return err
		}
	}

	switch {
	case p.settings.backupKey != "":
		return a.planKeyFile()
	case a.isFirst() && !a.found.joined:
		return a.planInitCopy()
	case inCluster == "":
		return fmt.Errorf("%w: init knows of no backup key in this member's cluster, and gives one only to a new "+
			"cluster. Nothing was changed. Follow %s, and then repeat the command with any new token that it needs",
			identity.ErrPrecondition, backupKeyPage)
	}
	return nil
}

// givenKeyIsDeleted reports whether the admin has followed init's advice to delete --backup-key-file. A member with
// data needs that file no longer, so a script can still repeat the command.
func (a *Answers) givenKeyIsDeleted() bool {
	has, err := exists(a.BackupKeyFile)
	return a.found.joined && !has && err == nil && !durable.IsStdin(a.BackupKeyFile)
}

func (a *Answers) readGivenKey(stdin io.Reader) ([]byte, error) {
	// The seal key is the other key that is near at hand. The other members do not have it, and init's advice to delete
	// the given file would leave this member unable to open its keyring.
	s := a.production.settings
	for _, uri := range append([]string{s.sealKey}, s.oldSealKeys...) {
		if keyIsAt(a.BackupKeyFile, uri) && !keyIsAt(a.BackupKeyFile, s.backupKey) {
			return nil, fmt.Errorf("%w: --backup-key-file %s is a seal key of this member. Give the cluster's backup "+
				"key. Only if your backups were encrypted with this seal key, give a copy of the file",
				identity.ErrInvalid, a.BackupKeyFile)
		}
	}
	return cli.ReadKey("--backup-key-file", a.BackupKeyFile, stdin)
}

func (a *Answers) initCopy() string { return filepath.Join(a.Dir, sealkey.BackupKeyFile) }

// clustersKey returns the fingerprint of the backup key of the cluster that this machine is in or joins. It is empty if
// there is no cluster yet, or if that has no key. The sources that were written later come first.
func (a *Answers) clustersKey() (string, error) {
	if a.found.joined {
		fingerprint, err := sealkey.BackupKeyFingerprint(filepath.Join(a.found.dataDir, sealkey.BackupKeyFile))
		if errors.Is(err, fs.ErrNotExist) && a.isFirst() { // the member has yet to write its own copy
			fingerprint, err = sealkey.BackupKeyFingerprint(a.initCopy())
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return fingerprint, err
		}
	}
	t, err := a.memberToken()
	return t.BackupKey, err
}

// planInitCopy is for a first member without data. wrapBackupKey completes the plan.
func (a *Answers) planInitCopy() error {
	given := a.production.given
	stored, err := sealkey.BackupKeyFingerprint(a.initCopy())
	switch {
	case errors.Is(err, fs.ErrNotExist) && given == nil && a.Production && a.Role == RoleRestore:
		return fmt.Errorf("%w: a restore requires --backup-key-file, with your copy of the key that encrypted the "+
			"backups", identity.ErrInvalid)
	case errors.Is(err, fs.ErrNotExist) && given == nil && a.Production:
		return fmt.Errorf("%w: a new cluster requires --backup-key-file, with the key that will encrypt its backups. "+
			"Create a key as docs/operate/backup.md#create-the-key shows. For a CA that you can afford to lose, use "+
			"--no-backups instead", identity.ErrInvalid)
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return fmt.Errorf("%w: %w. Move that file away, and repeat the command", identity.ErrPrecondition, err)
	case given == nil && !a.found.configured: // the new cluster would take a key that nobody may have
		return fmt.Errorf("%w: %s holds the backup key of an earlier setup. Nothing was changed. Give your copy of "+
			"that key with --backup-key-file, or move the file away", identity.ErrPrecondition, a.initCopy())
	case given != nil && keyfile.Fingerprint(given) != stored:
		return a.refuseOtherKey(a.initCopy())
	}
	a.production.wrapsGiven = given != nil
	return nil
}

func (a *Answers) refuseOtherKey(path string) error {
	return fmt.Errorf("%w: %s already holds a different backup key than --backup-key-file. Nothing was changed. "+
		"Give your copy of the installed key. Only if that key is the wrong one, move it to a safe place, because "+
		"backups may need it, and repeat the command", identity.ErrPrecondition, path)
}

// wrapBackupKey adds the wrapped key to the files that init writes, unless it is there.
func (a *Answers) wrapBackupKey(ctx context.Context, c *config.Server) (err error) {
	p, s := &a.production, a.service()
	if !p.wrapsGiven {
		return nil
	}

	var fileKey, wrapped []byte
	for _, k := range p.keys {
		if k.path == keyPath(c.Seal.Key) {
			fileKey = k.key
		}
	}
	wrap := func(systemd.View) (err error) {
		wrapped, err = sealkey.WrapForInit(ctx, c, fileKey, p.given, a.initCopy())
		return err
	}
	if fileKey != nil {
		err = wrap(systemd.View{})
	} else { // a PIN or a token is in a file of the member's user
		err = systemd.Inspect(ctx, s.unit, s.file, c.DataDir, wrap)
	}
	if err != nil {
		return fmt.Errorf("%w: init cannot encrypt the backup key with seal.key (%w). Nothing was changed. Make that "+
			"key usable on this machine, and repeat the command", identity.ErrPrecondition, err)
	}

	if wrapped != nil {
		found, _ := os.Lstat(a.initCopy()) // nil if there is none
		p.keys = append(p.keys, keyFile{path: a.initCopy(), key: wrapped, found: found})
	}
	return nil
}

// planKeyFile is for a member whose settings have backup.key.
func (a *Answers) planKeyFile() error {
	p := &a.production
	path := keyPath(p.settings.backupKey)
	switch {
	case p.given == nil && (path == "" || !a.Production):
		return nil
	case path == "":
		return fmt.Errorf("%w: --backup-key-file would not be used, because the setting backup.key does not have the "+
			"form file:/PATH. Remove the flag, or correct the setting", identity.ErrInvalid)
	}

	installed, err := a.inspectKeyFile("backup.key", path)
	defer clear(installed.key)
	named := a.found.configured || slices.Contains(a.sharedKeys, "backup.key") // by the admin, and not by init
	switch {
	case err != nil:
		return err
	case p.given == nil && installed.found != nil && named && (a.found.configured || a.Role == RoleJoin):
		return nil
	case p.given == nil && named:
		return fmt.Errorf("%w: this member requires --backup-key-file, because the setting backup.key names the "+
			"file %s. Give your copy of that key, or remove the setting (%s)", identity.ErrInvalid, path, backupKeyPage)
	case p.given == nil:
		return fmt.Errorf("%w: --production requires --backup-key-file, because the cluster had no backup key when "+
			"the token was created. Give your copy of the key that the other members use (%s)",
			identity.ErrInvalid, backupKeyPage)
	case installed.found != nil && subtle.ConstantTimeCompare(installed.key, p.given) != 1:
		return a.refuseOtherKey(path)
	}
	p.keys = append(p.keys, keyFile{path: path, key: p.given, found: installed.found})
	return nil
}

// adviseOfBackupKey adds what is left to do with the file that the user has given.
func (a *Answers) adviseOfBackupKey() {
	p := &a.production
	if p.given == nil {
		return
	}
	a.result.Next = append(a.result.Next, "Keep the backup key (fingerprint "+keyfile.Fingerprint(p.given)+") in a "+
		"password manager, and test that copy against a backup. You cannot restore without it")
	if !keyIsAt(a.BackupKeyFile, p.settings.backupKey) && !durable.IsStdin(a.BackupKeyFile) {
		a.result.Next = append(a.result.Next, "Then delete "+shellword.Quote(a.BackupKeyFile)+
			" from this machine. The member has its own copy")
	}
}
