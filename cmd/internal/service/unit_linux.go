package service

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// unit holds properties of a systemd unit. It is empty if there is no unit.
type unit map[string]string

// unitOf returns the named unit, if it runs with a configuration file.
func unitOf(ctx context.Context, name, file string) unit {
	file, err := filepath.Abs(file)
	if err != nil {
		return nil
	}
	u := show(ctx, name+".service")
	if !strings.Contains(u["ExecStart"], " "+file+" ") {
		return nil
	}
	return u
}

// show returns the properties of a unit, or nil if systemd does not answer.
func show(ctx context.Context, unitName string) unit {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	out, err := exec.CommandContext(ctx, "systemctl", "show", unitName).Output()
	if err != nil {
		return nil
	}
	return parseUnit(string(out))
}

// parseUnit reads what "systemctl show" prints for one unit.
func parseUnit(text string) unit {
	u := unit{}
	for line := range strings.Lines(text) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		u[key] = value
	}
	return u
}

// inReadWritePaths reports whether dir is in one of the unit's ReadWritePaths.
func (u unit) inReadWritePaths(dir string) bool {
	return slices.ContainsFunc(strings.Fields(u["ReadWritePaths"]), func(path string) bool {
		return strings.HasPrefix(dir+"/", filepath.Join("/", strings.TrimLeft(path, "-+"))+"/")
	})
}

// prepared returns the directories that systemd creates for the service.
func (u unit) prepared() (dirs []string) {
	for property, base := range map[string]string{
		"StateDirectory": "/var/lib", "RuntimeDirectory": "/run", "LogsDirectory": "/var/log",
	} {
		for name := range strings.FieldsSeq(u[property]) {
			dirs = append(dirs, filepath.Join(base, name))
		}
	}
	return dirs
}

// writable says why the service cannot write in a folder, or create it.
func (u unit) writable(dir string) error {
	if slices.ContainsFunc(u.prepared(), func(own string) bool { return strings.HasPrefix(dir+"/", own+"/") }) {
		return nil
	}
	if target, err := filepath.EvalSymlinks(dir); err == nil && target != dir && !u.inReadWritePaths(dir) {
		return u.writable(target)
	}
	if u["ProtectSystem"] == "strict" && !u.inReadWritePaths(dir) && !strings.HasPrefix(dir, "/dev/") {
		return fmt.Errorf("%s is on a %w for the systemd service. To add the directory to ReadWritePaths, run: "+
			"`systemctl edit %s`",
			dir, unix.EROFS, u["Id"])
	}
	for at := dir; ; at = filepath.Dir(at) {
		err := unix.Faccessat(unix.AT_FDCWD, at, unix.W_OK|unix.X_OK, unix.AT_EACCESS)
		if err == nil || strings.Contains(u["ExecStartPre"], " "+at+" ") { // the unit prepares it
			return nil
		}
		if !errors.Is(err, fs.ErrNotExist) || at == filepath.Dir(at) {
			return fmt.Errorf("uid %d cannot write in %s: %w", os.Geteuid(), dir, err)
		}
	}
}

// View is what a check knows of a service.
type View struct {
	Writable func(dir string) error // says why the service cannot write in a folder
	Exact    bool                   // a file that the check cannot open is closed to the service too
	Prepared []string               // the directories that systemd creates before the start
}

// Inspect calls check with the view of the service that reads a configuration file. For that time a process of root
// becomes the user of the named unit or, without such a unit, the owner of dataDir.
func Inspect(ctx context.Context, name, file, dataDir string, check func(View) error) error {
	u := unitOf(ctx, name, file)
	who, view := ownerOf(dataDir), View{Writable: u.writable, Prepared: u.prepared()}
	if account, err := user.Lookup(u["User"]); err == nil {
		// A changed unit may supply files and rights, and systemd takes a state folder over from another user.
		packaged := u["DropInPaths"] == "" && strings.Contains(u["FragmentPath"], "/lib/systemd/")
		_, err := os.Lstat(dataDir)
		owned := err != nil || (who != nil && who.Uid == number(account.Uid))
		view.Exact = os.Geteuid() == 0 && packaged && owned && u["NeedDaemonReload"] == "no"
		who = credentialOf(account)
		for name := range strings.FieldsSeq(u["SupplementaryGroups"]) {
			if group, err := user.LookupGroup(name); err == nil {
				who.Groups = append(who.Groups, number(group.Gid))
			}
		}
	}
	if os.Geteuid() != 0 || who == nil {
		return check(view)
	}
	return as(who, func() error { return check(view) })
}

// MakeStateDir has root create an absent dataDir for the user of the named unit, if systemd would at the next start.
func MakeStateDir(ctx context.Context, name, file, dataDir string) error {
	if _, err := os.Lstat(dataDir); os.Geteuid() == 0 && errors.Is(err, fs.ErrNotExist) {
		u := unitOf(ctx, name, file)
		account, err := user.Lookup(u["User"])
		if err == nil && filepath.Clean(dataDir) == filepath.Join("/var/lib", u["StateDirectory"]) {
			if err := os.Mkdir(dataDir, 0o700); err != nil {
				return err
			}
			return os.Lchown(dataDir, int(number(account.Uid)), int(number(account.Gid)))
		}
	}
	return nil
}

// number converts an ID of package user, which is always decimal on Linux.
func number(id string) uint32 {
	n, _ := strconv.ParseUint(id, 10, 32)
	return uint32(n)
}
