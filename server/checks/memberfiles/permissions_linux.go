package memberfiles

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/checks/finding"
)

// ExaminePermissions checks the permissions of the files that the member trusts. It reads none of them.
func (f Files) ExaminePermissions(x *Report) { fileCheck{f, x}.examinePermissions() }

// ExamineKeyDisks checks that the member's key files are not stored beside its data.
func (f Files) ExamineKeyDisks(x *Report) {
	for _, path := range f.keyFiles() {
		fileCheck{f, x}.noteSharedDisk(path, f.Config.DataDir)
	}
	fileCheck{f, x}.noteKeyBesideBackups()
}

// noteKeyBesideBackups finds a readable backup key that undoes the protection of a seal key that is kept elsewhere. If
// the seal key is on that disk too, a conversion would gain nothing.
func (f fileCheck) noteKeyBesideBackups() {
	c := f.Config
	key, isFile := strings.CutPrefix(c.Backup.Key, "file:")
	sealKey := strings.TrimPrefix(c.Seal.Key, "file:")
	if !isFile || !onOneDisk(key, c.Backup.Dir) || onOneDisk(sealKey, c.Backup.Dir) {
		return
	}
	f.reportOnce(finding.Finding{
		Severity: severityNotice,
		Subject:  f.at(c.Backup.Dir),
		Problem: "the backups are on the same file system as their key (backup.key), so anyone who gets the disk can " +
			"sign as your CA, without the seal key",
		Remedy: "let the cluster keep the backup key (docs/operate/backup.md#convert-a-cluster-with-key-files)",
	})
}

func onOneDisk(a, b string) bool {
	var x, y unix.Stat_t
	return unix.Stat(a, &x) == nil && unix.Stat(b, &y) == nil && x.Dev == y.Dev
}

func (f Files) keyFiles() (paths []string) {
	c := f.Config
	for _, key := range append([]string{c.Seal.Key, c.Backup.Key}, c.Seal.OldKeys...) {
		if path, ok := strings.CutPrefix(key, "file:"); ok {
			paths = append(paths, path)
		}
	}
	return paths
}

func (f fileCheck) examinePermissions() {
	c := f.Config
	if path, err := filepath.Abs(f.ConfigPath); err == nil && f.ConfigPath != "" && !durable.IsStdin(f.ConfigPath) {
		f.writableByOthers(path, "Anyone who can change the configuration controls the member")
	}
	if c.SharedFile != "" {
		f.writableByOthers(c.SharedFile, "Anyone who can change the configuration controls the member")
	}
	f.requirePrivate(c.DataDir, "The directory holds all of the member's data")
	for _, name := range []string{"keyring", "member.json", "authorities.json", "kek"} {
		f.requirePrivate(filepath.Join(c.DataDir, name), "The file holds the member's keys or identity")
	}
	if !c.Audit.File.Off {
		f.requirePrivate(c.Audit.File.Dir, "The directory holds the audit log")
	}
	f.requirePrivate(c.AdminSocket, "The admin socket is meant only for root and the member's user")
	f.writableByOthers(filepath.Dir(c.AdminSocket), "They could replace the admin socket with their own")
	if c.Backup.Dir != "" && !config.IsBucket(c.Backup.Dir) && !durable.OfOwnGroup(c.Backup.Dir) {
		f.writableByOthers(c.Backup.Dir, "They could delete backups, or replace them with old ones")
	}
	// the files of a mounted Secret are symbolic links
	if path, err := filepath.EvalSymlinks(c.Backup.CredentialsFile); err == nil && c.Backup.CredentialsFile != "" {
		f.requirePrivate(path, "The file holds the credentials for backups")
	}
	if c.JoinTokenFile != "" && !durable.IsStdin(c.JoinTokenFile) {
		f.requirePrivate(c.JoinTokenFile, "Anyone who reads an unused join token can join as a member")
	}
	for _, path := range f.keyFiles() {
		f.requirePrivate(path, "The file holds a key that decrypts the member's keyring or backups")
	}
	for _, v := range []*config.Vault{c.Seal.Vault, vaultOf(c.CA.Upstream.Vault)} {
		if v == nil {
			continue
		}
		if v.TokenFile != "" {
			f.requirePrivate(v.TokenFile, "The file holds a Vault token")
		}
		if v.AppRole != nil {
			f.requirePrivate(v.AppRole.SecretIDFile, "The file holds a Vault AppRole secret ID")
		}
	}
	if d := c.CA.Upstream.Disk; d != nil && !strings.Contains(d.KeyFile, ":") {
		f.requirePrivate(d.KeyFile, "The file holds the upstream CA's private key")
	}
	if s := c.Audit.Syslog; s != nil && s.KeyFile != "" {
		f.requirePrivate(s.KeyFile, "The file holds a private key")
	}
}

func vaultOf(u *config.UpstreamVault) *config.Vault {
	if u == nil {
		return nil
	}
	return &u.Vault
}

type fileCheck struct {
	Files
	report *Report
}

func (f fileCheck) stat(path string) (os.FileInfo, bool) {
	info, err := os.Stat(path)
	switch {
	case err == nil:
		return info, true
	case errors.Is(err, fs.ErrNotExist):
		return nil, false // the member reports a missing file if it needs it
	case f.InMember && errors.Is(err, fs.ErrPermission):
		return nil, false // the same goes for a file that is hidden from its service, such as a used join token
	}
	f.reportOnce(finding.Finding{
		Severity: severityWarning,
		Subject:  f.at(path),
		Problem:  "cannot read the permissions of this path: " + err.Error(),
		Remedy:   "run this check with sudo, or as the member's user",
	})
	return nil, false
}

// reportOnce adds one finding for a path, even if several settings name that path.
func (f fileCheck) reportOnce(found finding.Finding) {
	for _, have := range f.report.Findings {
		if have.Where == found.Subject.String() {
			return
		}
	}
	f.report.Put(found)
}

// requirePrivate reports a file or folder that anyone but its owner can open.
func (f fileCheck) requirePrivate(path, why string) {
	info, ok := f.stat(path)
	if !ok {
		return
	}
	if mode := info.Mode().Perm(); mode&0o077 != 0 && !ofMountedSecret(path) {
		chmod := "chmod go= " + shellword.Quote(path)
		f.reportOnce(finding.Finding{
			Severity: severityError,
			Subject:  f.at(path),
			Problem:  fmt.Sprintf("users other than the owner have access (mode %#o). %s", mode, why),
			Remedy:   chmod,
			Command:  chmod,
			Cause:    finding.OriginOf(finding.LooseFile(path)),
		})
	}
}

// ofMountedSecret reports whether the kubelet has mounted the file for this pod, usually behind a symbolic link.
func ofMountedSecret(path string) bool {
	target, err := filepath.EvalSymlinks(path)
	return err == nil && durable.HandedOver(target)
}

// writableByOthers reports a file or folder that others can change, or whose owner is neither root nor this process's
// user.
func (f fileCheck) writableByOthers(path, why string) {
	info, ok := f.stat(path)
	if !ok {
		return
	}
	if mode := info.Mode(); mode.Perm()&0o022 != 0 && mode&fs.ModeSticky == 0 {
		chmod := "chmod go-w " + shellword.Quote(path)
		f.reportOnce(finding.Finding{
			Severity: severityError,
			Subject:  f.at(path),
			Problem:  fmt.Sprintf("users other than the owner have write access (mode %#o). %s", mode.Perm(), why),
			Remedy:   chmod,
			Command:  chmod,
		})
	}
}

// noteSharedDisk says if a key is on the same file system as the data that it protects, because a stolen disk would
// hold both.
func (f fileCheck) noteSharedDisk(key, data string) {
	if !onOneDisk(key, data) {
		return
	}

	var link finding.Cause
	if "file:"+key == f.Config.Seal.Key { // the check kek reports that file too
		link = finding.EffectOf(finding.KeyFile)
	}
	f.reportOnce(finding.Finding{
		Severity: severityNotice,
		Subject:  f.at(key),
		Problem: "the seal key is on the same file system as the data that it protects (" + data + "), " +
			"so anyone who gets the disk can decrypt the data",
		Remedy: "move the key to another disk, or use an HSM, a KMS or Vault (docs/operate/sealing.md)",
		Cause:  link,
	})
}
