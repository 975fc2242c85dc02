// Package nameservice looks up users and groups that /etc/passwd and /etc/group lack, such as those of LDAP, Active
// Directory and systemd's DynamicUser=. A static program cannot load the modules of the name service switch, so it asks
// the program getent.
//
// getent gives the same answer for a user who was deleted and for a directory that is down. And systemd gives the
// number of a dynamic user to another service as soon as the first has stopped. So nothing is cached here.
package nameservice

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"os/user"
	"strconv"
	"strings"
	"time"
)

// Database is the kind of name, as getent calls it.
type Database string

// The databases.
const (
	Users  Database = "passwd"
	Groups Database = "group"
)

const (
	// Timeout limits one lookup, including the wait for its turn.
	Timeout = 5 * time.Second
	// maxRunning is how many getent processes one Service runs at a time.
	maxRunning = 4
	// maxAnswer is how much of an answer is kept. The rest of a longer line lists the members of a group.
	maxAnswer = 4 << 10
	// exitNotFound is getent's exit code for a key that it does not know.
	exitNotFound = 2
)

// ErrNotFound says that there is no such user or group, or that the directory that has it is down.
var ErrNotFound = errors.New("not found")

// Service asks the machine's name service. Its methods may be called concurrently.
type Service struct{ running chan struct{} }

// New returns a Service. It starts nothing.
func New() *Service { return &Service{running: make(chan struct{}, maxRunning)} }

// Name returns the name that the name service has for a number.
//
// The name must resolve back to the number. Otherwise anyone who can add a user called "root" to the directory would
// pass for the machine's own user of that name.
func (s *Service) Name(ctx context.Context, db Database, id uint32) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()

	name, _, err := s.ask(ctx, db, strconv.FormatUint(uint64(id), 10))
	if err != nil {
		return "", err
	}
	back, err := s.ID(ctx, db, name)
	if err != nil {
		return "", err
	}
	if back != id {
		return "", ErrNotFound
	}
	return name, nil
}

// ID returns the number of a name. The machine's own file wins, whatever order nsswitch.conf has.
func (s *Service) ID(ctx context.Context, db Database, name string) (uint32, error) {
	if id, err := parseID(inFile(db, name)); err == nil {
		return id, nil
	}
	if name == "" || strings.HasPrefix(name, "-") { // getent would list everybody, or take the name for an option
		return 0, ErrNotFound
	}

	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	_, id, err := s.ask(ctx, db, name)
	return id, err
}

// inFile returns the number that /etc/passwd or /etc/group has for a name, or "".
func inFile(db Database, name string) string {
	if db == Groups {
		if group, err := user.LookupGroup(name); err == nil {
			return group.Gid
		}
		return ""
	}
	if account, err := user.Lookup(name); err == nil {
		return account.Uid
	}
	return ""
}

func parseID(text string) (uint32, error) {
	id, err := strconv.ParseUint(text, 10, 32)
	return uint32(id), err
}

// ask runs getent for one key. A machine without getent, such as a container, has no name service.
func (s *Service) ask(ctx context.Context, db Database, key string) (name string, id uint32, err error) {
	path, err := exec.LookPath("getent")
	if err != nil {
		return "", 0, ErrNotFound
	}

	line, err := s.run(ctx, path, string(db), key)
	if ctx.Err() != nil {
		err = errors.New("the name service did not answer in time")
	}
	if err != nil {
		return "", 0, fmt.Errorf("running \"getent %s %s\": %w", db, key, err)
	}

	// Both databases begin their lines with NAME:PASSWORD:NUMBER:.
	fields := strings.SplitN(line, ":", 4)
	if len(fields) < 4 {
		return "", 0, ErrNotFound
	}
	if id, err = parseID(fields[2]); err != nil {
		return "", 0, ErrNotFound
	}
	return fields[0], id, nil
}

// run returns the beginning of what the program prints.
func (s *Service) run(ctx context.Context, path string, args ...string) (string, error) {
	select {
	case s.running <- struct{}{}:
		defer func() { <-s.running }()
	case <-ctx.Done():
		return "", ctx.Err()
	}

	var out head
	cmd := exec.CommandContext(ctx, path, args...)
	cmd.Env = []string{} // the caller's environment may hold credentials
	cmd.Stdout = &out
	cmd.WaitDelay = time.Second
	if err := startWithoutCapabilities(cmd); err != nil {
		return "", err
	}

	// Any other error of Wait is harmless: a process that supervises a program collects all its children itself.
	exit, failed := errors.AsType[*exec.ExitError](cmd.Wait())
	if failed && exit.ExitCode() != exitNotFound {
		return "", exit
	}
	return out.kept.String(), nil
}

// head keeps the first maxAnswer bytes that are written to it.
type head struct{ kept bytes.Buffer }

func (h *head) Write(p []byte) (int, error) {
	h.kept.Write(p[:min(len(p), maxAnswer-h.kept.Len())])
	return len(p), nil
}
