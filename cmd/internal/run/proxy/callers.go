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
	"unicode"
)

// UsersVariable names further users who may call through the outbound listeners. It does what --allow-user does.
// If it is set but empty, TCP listeners admit only the proxy's own user.
const UsersVariable = "COUNTERSIGN_ALLOW_USERS"

// errCallersUnnamed asks for a choice, because no default is both safe and lossless. See errCallerClosed.
var errCallersUnnamed = errors.New(`must say who may use it, because every caller acts as this workload. Choose one:
  --same-user        admits only the proxy's own user. A program that sends and closes at once can lose its data.
  --allow-user USER  also admits that user, with the same risk. So does $` + UsersVariable + `, which may be empty.
  --same-user=false  loses no data, but admits every user. Use it in a pod or container that has its own network.
A listener on unix:/PATH needs no flag, keeps other users out, and loses no data`)

// surroundings is what the proxy can see of the place where it runs.
type surroundings struct {
	root      fs.FS
	lookupEnv func(string) (string, bool)
}

func ownSurroundings() surroundings { return surroundings{os.DirFS("/"), os.LookupEnv} }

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

// allowedUsers returns the users who may connect to an outbound route's listener, or nil if the proxy does not check.
// A Unix socket has its mode for that.
func (c *Config) allowedUsers(r *route, s surroundings) ([]uint32, error) {
	variable, hasVariable := s.lookupEnv(UsersVariable)
	switch {
	case c.SameUser:
	case c.AnyUser, c.RemoteCallers, r.listen.path != "":
		return nil, nil
	case len(c.Users) == 0 && !hasVariable:
		return nil, fmt.Errorf("%s listens on TCP, and %w", r.flag, errCallersUnnamed)
	}

	fromVariable := strings.FieldsFunc(variable, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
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
	if err != nil || mapsAll { // a kernel without user namespaces lacks the file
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
