package setup

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/server/member/firststart"
)

// grantFirstStart lets a first member create its CA. It runs only just before init writes new settings, because a
// script that repeats init on a member whose disk is not mounted must not allow a second CA.
func (a *Answers) grantFirstStart() error {
	if a.Role != RoleFirst {
		return nil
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

	fmt.Fprintln(out, "\nThe first start creates a new CA. Start the member within an hour. After that, it waits "+
		"for \"countersign server allow-new-ca\".")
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
