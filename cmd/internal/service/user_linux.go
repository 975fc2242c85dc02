package service

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/exit"
)

// ownerOf returns the owner of a folder, or nil if it is absent or root's.
func ownerOf(dir string) *syscall.Credential {
	var st unix.Stat_t
	if unix.Lstat(dir, &st) != nil || st.Uid == 0 {
		return nil
	}
	if account, err := user.LookupId(fmt.Sprint(st.Uid)); err == nil {
		return credentialOf(account)
	}
	return &syscall.Credential{Uid: st.Uid, Gid: st.Gid}
}

func credentialOf(account *user.User) *syscall.Credential {
	who := &syscall.Credential{Uid: number(account.Uid), Gid: number(account.Gid)}
	groups, _ := account.GroupIds() // without them the user can only do less
	for _, id := range groups {
		who.Groups = append(who.Groups, number(id))
	}
	return who
}

// as calls f while the whole process, which is root's, has the effective IDs of another user.
func as(who *syscall.Credential, f func() error) error {
	ownGroup := os.Getegid()
	ownGroups, err := os.Getgroups()
	if err != nil {
		return err
	}
	var groups []int
	for _, id := range who.Groups {
		groups = append(groups, int(id))
	}
	err = errors.Join(syscall.Setgroups(groups), syscall.Setegid(int(who.Gid)), syscall.Seteuid(int(who.Uid)))
	var result error
	if err == nil {
		result = f()
	}
	err = errors.Join(err, syscall.Seteuid(0), syscall.Setegid(ownGroup), syscall.Setgroups(ownGroups))
	if err != nil {
		return fmt.Errorf("switching to the service's user, uid %d: %w", who.Uid, err)
	}
	return result
}

// RunAsOwner lets root run this command line again as the owner of dataDir, so that what it writes belongs to the
// service. The command can still read root's files, such as a backup. If there is no such other user, it calls run.
func RunAsOwner(ctx context.Context, dataDir string, stdin io.Reader, run func() error) error {
	who := ownerOf(dataDir)
	if os.Geteuid() != 0 || who == nil {
		return run()
	}
	again := func(env []string, capabilities ...uintptr) error {
		cmd := exec.CommandContext(ctx, "/proc/self/exe")
		cmd.Args, cmd.Env = os.Args, env
		cmd.Stdin, cmd.Stdout, cmd.Stderr = stdin, os.Stdout, os.Stderr
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: who, AmbientCaps: capabilities}
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
		return cmd.Run()
	}
	err := again(os.Environ(), unix.CAP_DAC_READ_SEARCH)
	if errors.Is(err, syscall.EPERM) {
		// Root lacks the capability in a container. Without it, the user's other processes can read the environment.
		err = again([]string{})
	}
	if ended, ok := errors.AsType[*exec.ExitError](err); ok && ended.Exited() {
		return &exit.Error{Code: ended.ExitCode()}
	}
	if err != nil {
		return fmt.Errorf("the command failed when run as uid %d, which owns %s: %w", who.Uid, dataDir, err)
	}
	return nil
}

// ReleaseUnused lets root run a member in the folder that a package has made for the service, while that is empty.
func ReleaseUnused(dataDir string) {
	if os.Geteuid() == 0 && filepath.Clean(dataDir) == "/var/lib/countersign" && ownerOf(dataDir) != nil {
		_ = unix.Rmdir(dataDir) // if it stays, the start reports its owner
	}
}
