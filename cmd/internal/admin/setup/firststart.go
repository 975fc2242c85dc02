package setup

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/member/firststart"
)

// grantFirstStart lets a first member create its CA. It runs only just before init writes new settings, because a
// script that repeats init on a member whose disk is not mounted must not allow a second CA.
func (a *Answers) grantFirstStart() error {
	if a.Role != RoleFirst {
		return nil
	}
	if err := a.makeDataDir(); err != nil {
		return fmt.Errorf("creating the data directory (--data-dir): %w", err)
	}

	if note, _ := firststart.Read(a.dataDir()); note.ShowsEarlierCA() {
		return nil
	}

	// The only settings that init replaces are those of the package. They go first, so that no member, whether it is
	// waiting or starts after a crash, spends this grant on the CA of a trial.
	if err := os.Remove(a.service().file); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("replacing the settings of the package: %w", err)
	}
	if err := durable.SyncDir(a.Dir); err != nil {
		return err
	}
	return firststart.Write(a.dataDir(), firststart.Note{State: firststart.Granted, At: time.Now()})
}

// adviseFirstStart says what grantFirstStart has allowed.
func (a *Answers) adviseFirstStart(out io.Writer) {
	if note, _ := firststart.Read(a.dataDir()); note.ShowsEarlierCA() {
		fmt.Fprintf(out, "\nThe member will wait and not create a new CA, because %s.\nTo go on, see "+
			"docs/operate/cluster.md#a-member-has-lost-its-data.\n", note.Objection(time.Now()))
		return
	}

	if a.Production {
		fmt.Fprintln(out, "\nThe first start creates a new CA. If you are restoring a backup, first run:"+
			"\n\n  countersign backup restore DIR -c", shellword.Quote(a.service().file))
	}
	fmt.Fprintln(out, "\nStart the member within an hour. After that, it waits for \"countersign server "+
		"allow-new-ca\".")
}

// makeDataDir creates a missing data directory for the member's user. It leaves an existing one as it is.
func (a *Answers) makeDataDir() error {
	dir := a.dataDir()
	if has, err := exists(dir); has || err != nil {
		return err
	}
	if err := durable.MakeDirs(filepath.Dir(dir), 0o755); err != nil {
		return err
	}
	if err := durable.PrivateDir(dir); err != nil {
		return err
	}

	u := a.packagedUser()
	if u == nil {
		return nil
	}
	uid, errUser := strconv.Atoi(u.Uid)
	gid, errGroup := strconv.Atoi(u.Gid)
	if err := errors.Join(errUser, errGroup); err != nil {
		return err
	}
	return os.Lchown(dir, uid, gid)
}

// ownSealKey is the seal key that init gives a member, unless the shared file names one.
func (a *Answers) ownSealKey() string { return keyURI(filepath.Join(a.Dir, "kek")) }

// planPlainSealKey is planKeys for a member without --production. It looks only after the key that init itself chooses.
func (a *Answers) planPlainSealKey() error {
	s := &a.production.settings
	if !a.found.configured {
		s.sealKey = a.ownSealKey()
	}
	if s.sealKey != a.ownSealKey() || slices.Contains(a.sharedKeys, "seal.key") {
		return nil
	}
	return a.planSealKey()
}

// renderPlainSeal returns the setting of a member without --production.
func (a *Answers) renderPlainSeal() string {
	return a.unlessShared("seal.key", "\n# The member cannot decrypt its data without this key "+
		"(docs/operate/sealing.md).\nseal:\n  "+setting("key", a.ownSealKey()))
}
