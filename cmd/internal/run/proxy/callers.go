package proxy

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"unicode"
)

// UsersVariable names further users who may call through the outbound listeners. It does what --allow-user does.
const UsersVariable = "COUNTERSIGN_ALLOW_USERS"

// surroundings is what the proxy can see of the place where it runs.
type surroundings struct {
	root   fs.FS
	getenv func(string) string
}

func ownSurroundings() surroundings { return surroundings{os.DirFS("/"), os.Getenv} }

// hasOwnLoopback reports whether the proxy runs in a pod or a container that has its own network. Only that workload's
// processes can then reach a listener on loopback, and they often run as different users. In doubt the answer is no.
func (s surroundings) hasOwnLoopback() bool {
	has := func(path string) bool {
		_, err := fs.Stat(s.root, path)
		return err == nil
	}

	inPod := s.getenv("KUBERNETES_SERVICE_HOST") != ""
	// A machine that was made from a container's image has the engine's marker too, so the network must also be that
	// of the first process.
	inContainer := (has(".dockerenv") || has("run/.containerenv")) && s.sharesNetworkWithInit()
	// A container that has booted systemd is a machine, with services and users that do not belong together.
	isMachine := has("run/systemd/system")
	// The kernel shows this setting only in the host's network namespace. Comparing namespaces would need a process of
	// the host, which a container cannot see.
	_, err := fs.Stat(s.root, "proc/sys/net/core/netdev_max_backlog")
	ownNetwork := errors.Is(err, fs.ErrNotExist) && has("proc/sys/net/core")

	return (inPod || inContainer) && !isMachine && ownNetwork
}

// sharesNetworkWithInit reports whether process 1 is in this process's network namespace. The files in /proc/PID/net
// have other inodes in each namespace, and every user may look at them, unlike /proc/PID/ns.
func (s surroundings) sharesNetworkWithInit() bool {
	inode := func(pid string) uint64 {
		if info, err := fs.Stat(s.root, "proc/"+pid+"/net/dev"); err == nil {
			if st, ok := info.Sys().(*syscall.Stat_t); ok {
				return st.Ino
			}
		}
		return 0
	}
	own := inode("self")
	return own != 0 && own == inode("1")
}

// checkCallerFlags rejects flags that contradict each other about who may call.
func (c *Config) checkCallerFlags() error {
	switch {
	case c.SameUser && c.RemoteCallers:
		return errors.New("--same-user and --allow-remote-callers cannot be combined")
	case len(c.Users) > 0 && c.RemoteCallers:
		return errors.New("--allow-user and --allow-remote-callers cannot be combined, because the proxy cannot " +
			"tell the user of a remote caller")
	case len(c.Users) > 0 && c.AnyUser:
		return errors.New("--allow-user and --same-user=false cannot be combined, because --same-user=false admits " +
			"every user")
	}
	return nil
}

// allowedUsers returns the users who may connect to an outbound listener, or nil if the proxy does not check. Whoever
// connects acts as the workload, so by default no other user of the machine may. A Unix socket has its mode for that.
func (c *Config) allowedUsers(listen address, s surroundings) ([]uint32, error) {
	fromVariable := strings.FieldsFunc(s.getenv(UsersVariable), func(r rune) bool {
		return r == ',' || unicode.IsSpace(r)
	})
	switch {
	case c.SameUser:
	case c.AnyUser, c.RemoteCallers, listen.path != "":
		return nil, nil
	case len(c.Users)+len(fromVariable) == 0 && s.hasOwnLoopback():
		return nil, nil
	}

	flagged, err := lookupUsers("--allow-user", c.Users)
	if err != nil {
		return nil, err
	}
	inherited, err := lookupUsers("$"+UsersVariable, fromVariable)
	if err != nil {
		return nil, err
	}

	uids := slices.Concat([]uint32{uint32(os.Geteuid())}, flagged, inherited)
	if uid, ok := s.uidOfOutsiders(); ok && slices.Contains(uids, uid) {
		return nil, fmt.Errorf("cannot admit only uid %d to the outbound listeners, because every user outside this "+
			"process's user namespace appears to have that ID. Use another user, listen on unix:/PATH without "+
			"--same-user, or admit every user with --same-user=false", uid)
	}
	return uids, nil
}

// uidOfOutsiders returns the ID that the kernel reports for the callers whom this process's user namespace does not
// map, or false if there can be none. It is usually that of the user nobody, as whom many containers run.
func (s surroundings) uidOfOutsiders() (uint32, bool) {
	mapping, err := fs.ReadFile(s.root, "proc/self/uid_map")
	mapsAll := slices.Equal(strings.Fields(string(mapping)), []string{"0", "0", "4294967295"})
	if err != nil || mapsAll || s.hasOwnLoopback() { // a kernel without user namespaces lacks the file
		return 0, false
	}

	text, _ := fs.ReadFile(s.root, "proc/sys/kernel/overflowuid")
	if uid, err := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 32); err == nil {
		return uint32(uid), true
	}
	const usual = 65534 // for a sandbox that hides /proc/sys
	return usual, true
}

// lookupUsers turns names and numbers into user IDs. origin says where they were given.
func lookupUsers(origin string, names []string) ([]uint32, error) {
	var uids []uint32
	for _, name := range names {
		number := name
		if account, err := user.Lookup(name); err == nil && strings.Trim(name, "0123456789") != "" {
			number = account.Uid
		}

		uid, err := strconv.ParseUint(number, 10, 32)
		if err != nil {
			return nil, fmt.Errorf("the user %.80q in %s was not found in /etc/passwd. Correct the name, or give the "+
				"numeric user ID. To admit every user, use --same-user=false instead", name, origin)
		}
		uids = append(uids, uint32(uid))
	}
	return uids, nil
}
