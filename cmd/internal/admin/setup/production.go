package setup

import (
	"context"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// This file has the settings and the advice of a member with backups. keys.go has its key files.

const (
	packageBackupDir = "/var/lib/countersign-backup"
	productionPage   = "docs/install/production.md"
	convertSealPage  = "docs/operate/sealing.md#convert-a-member"
	convertSteps     = convertSealPage + " and docs/operate/backup.md#on-a-schedule"
)

// production is what init has decided about keys and backups, before anything is written.
type production struct {
	settings productionSettings // from the existing configuration, or else from the shared file and init's defaults
	keys     []keyFile

	given      []byte // the key in --backup-key-file
	wrapsGiven bool   // init stores that key under the seal key
}

// productionSettings are the settings that make a member fit for production.
type productionSettings struct {
	sealKey, backupKey, backupDir string
	oldSealKeys                   []string
}

func settingsOf(c *config.Server) productionSettings {
	return productionSettings{
		sealKey: c.Seal.Key, backupKey: c.Backup.Key, backupDir: c.Backup.Dir, oldSealKeys: c.Seal.OldKeys,
	}
}

// gaps describes what the settings lack for production. Any place for the keys and any schedule will do, because an
// admin who has since chosen an HSM or a bucket must still be able to repeat the command.
func (s productionSettings) gaps(dataDir string) string {
	var gaps []string
	for _, uri := range []string{s.sealKey, s.backupKey} {
		if strings.HasPrefix(uri, "file:") && keyPath(uri) == "" {
			gaps = append(gaps, fmt.Sprintf("%q does not have the form file:/PATH", uri))
		}
	}

	if s.sealKey == "" || keyIsIn(dataDir, s.sealKey) {
		gaps = append(gaps, "seal.key is in the data directory")
	}

	switch {
	case keyIsAt(keyPath(s.backupKey), s.sealKey):
		gaps = append(gaps, "backup.key names no key of its own")
	case keyIsIn(dataDir, s.backupKey):
		gaps = append(gaps, "backup.key is in the data directory")
	}

	if s.backupDir == "" {
		gaps = append(gaps, "backup.dir is not set")
	}
	return strings.Join(gaps, "; ")
}

// keyPath returns the file that a key's URI names, or "" if the member would open no file for it.
func keyPath(uri string) string {
	u, err := url.Parse(uri)
	if err != nil || u.Scheme != "file" || u.Host+u.RawQuery+u.Fragment != "" || !filepath.IsAbs(u.Path) {
		return ""
	}
	return filepath.Clean(u.Path)
}

func keyURI(path string) string {
	return (&url.URL{Scheme: "file", OmitHost: true, Path: path}).String()
}

func keyIsIn(dir, uri string) bool {
	return keyPath(uri) != "" && strings.HasPrefix(realPath(keyPath(uri)), realPath(dir)+"/")
}

// keyIsAt reports whether a key's URI names the file at path. It compares names only if a file does not exist yet,
// because they do not reveal a bind mount, or where ".." leads after a link.
func keyIsAt(path, uri string) bool {
	if path == "" || keyPath(uri) == "" {
		return false
	}

	given, errGiven := os.Stat(path)
	named, errNamed := os.Stat(keyPath(uri))
	if errGiven == nil && errNamed == nil {
		return os.SameFile(given, named)
	}
	return realPath(keyPath(uri)) == realPath(path)
}

// realPath makes a path absolute, and follows the symbolic links in the part of it that exists.
func realPath(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		path = abs
	}
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	if parent := filepath.Dir(path); parent != path {
		return filepath.Join(realPath(parent), filepath.Base(path))
	}
	return path
}

// checkConverted accepts an existing configuration only if it is fit for production, because init never edits one.
func (a *Answers) checkConverted(c *config.Server) error {
	gaps := a.production.settings.gaps(c.DataDir)
	if gaps == "" {
		return nil
	}

	cure := "To convert the member, follow " + convertSteps
	if !a.found.joined {
		cure += ". This member has no data, so you can instead move the file away, and repeat the command"
	}
	return fmt.Errorf("%w: --production sets up only new members, and %s lacks its settings (%s). Nothing was "+
		"changed. %s", identity.ErrPrecondition, a.service().file, gaps, cure)
}

// chooseBackups decides whether a new member gets a schedule. A first member does, unless the user declines. One that
// joins does if there is a backup key, in the cluster or in the shared file.
func (a *Answers) chooseBackups(ctx context.Context, q *questions, clusterHasKey bool) error {
	hasOwnKey := a.production.settings.backupKey != ""
	if q != nil && a.Role == RoleFirst && a.BackupKeyFile == "" && !a.NoBackups && !a.Production && !hasOwnKey {
		err := q.ask(ctx, &a.BackupKeyFile, "File with the backup key (docs/operate/backup.md#create-the-key), or "+
			"\"none\" for a CA without backups", "", "the backup key's file is required. Give its name, or \"none\"")
		if err != nil {
			return err
		}
		if a.BackupKeyFile == "none" {
			a.BackupKeyFile, a.NoBackups = "", true
		}
	}

	if a.isFirst() || clusterHasKey || hasOwnKey {
		a.Production = !a.NoBackups
	}
	return nil
}

// hasSchedule reports whether init looks after the timers and the advice of a member with scheduled backups.
func (a *Answers) hasSchedule() bool { return a.production.settings.backupDir != "" && !a.NoBackups }

func (a *Answers) checkNewSettings() error {
	if gaps := a.production.settings.gaps(a.dataDir()); gaps != "" {
		return fmt.Errorf("%w: a member with backups cannot use these settings (%s). Nothing was changed. Correct the "+
			"shared file, choose a --dir outside the data directory, or add --no-backups",
			identity.ErrInvalid, gaps)
	}
	return nil
}

// renderKeys returns the settings of the seal key and the backups that the shared file lacks.
func (a *Answers) renderKeys() string {
	s := a.production.settings
	section := func(name string, settings ...string) (text string) {
		for _, line := range settings {
			key, _, _ := strings.Cut(line, ":")
			text += a.unlessShared(name+"."+key, "  "+line)
		}
		if text == "" {
			return ""
		}
		return name + ":\n" + text
	}

	var backup []string
	if a.Production {
		backup = []string{setting("dir", s.backupDir), "every: 6h\n", "keep: 28\n"}
	}
	if s.backupKey != "" {
		backup = append(backup, setting("key", s.backupKey))
	}
	text := section("seal", setting("key", s.sealKey)) + section("backup", backup...)
	if text == "" {
		return ""
	}
	return "\n# The member cannot decrypt its data without its seal key (docs/operate/sealing.md).\n" +
		"# Before you put one of these settings into a shared file, remove its line here.\n" + text
}

// adviseNext says what is left for a person to do.
func (a *Answers) adviseNext(out io.Writer) {
	if a.hasSchedule() {
		a.adviseProduction()
	} else {
		a.adviseOfBackupKey()
	}
	if a.Role == RoleJoin && !a.found.configured && !a.hasSchedule() && !a.NoBackups {
		a.result.Next = append(a.result.Next, "This member saves no backups. To schedule them, follow "+
			"docs/operate/backup.md#on-a-schedule")
	}
	if len(a.result.Next) > 0 {
		fmt.Fprintln(out, "\nLeft for you to do:")
	}
	for _, step := range a.result.Next {
		fmt.Fprintf(out, "  - %s.\n", step)
	}
}

func (a *Answers) adviseProduction() {
	s := a.production.settings
	if _, err := os.Stat(s.backupDir); err != nil && s.backupDir == packageBackupDir {
		a.result.Next = append(a.result.Next, "Create "+packageBackupDir+" for the member's user, with mode 0700. "+
			"The package usually provides it")
	}
	a.adviseOfBackupKey()
	if !config.IsBucket(s.backupDir) {
		a.result.Next = append(a.result.Next, "Copy the backups in "+s.backupDir+" to another machine regularly")
	}
	if len(a.timers) > 0 || a.packagedUser() != nil { // a container has no timers
		a.result.Next = append(a.result.Next,
			"Give the timers' services an OnFailure=, so that somebody learns of a failed check or rehearsal")
	}
	a.result.Next = append(a.result.Next, "Go through the rest of "+productionPage)
}
