package nameservice

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// installGetent makes a shell script the only program in PATH, and returns its directory.
func installGetent(t *testing.T, script string) string {
	t.Helper()
	dir := t.TempDir()
	text := "#!/bin/sh\ncd " + dir + "\n" + script + "\n"
	if err := os.WriteFile(filepath.Join(dir, "getent"), []byte(text), 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir)
	return dir
}

const directory = `case "$*" in
"passwd 54321" | "passwd pay@corp.example") echo "pay@corp.example:*:54321:54320:Payments:/home/pay:/bin/sh" ;;
"group 54320" | "group domain users") printf "domain users:*:54320:"; printf "member%d," $(/usr/bin/seq 9000) ;;
"passwd 54322" | "passwd root") echo "root:*:54322:0::/:/bin/sh" ;;
"passwd 54323") echo "twin:*:54323:1::/:/bin/sh" ;;
"passwd twin") echo "twin:*:54324:1::/:/bin/sh" ;;
"passwd 54325") echo "orphan:*:54325:1::/:/bin/sh" ;;
"passwd 54326" | "passwd --help") echo "--help:*:54326:1::/:/bin/sh" ;;
"passwd 54327" | "passwd ") echo ":*:54327:1::/:/bin/sh" ;;
"passwd 54328") echo "no colons" ;;
"passwd 54329") kill -KILL $$ ;;
*) exit 2 ;;
esac`

func TestName(t *testing.T) {
	installGetent(t, directory)
	for _, c := range []struct {
		what string
		db   Database
		id   uint32
		want string
	}{
		{"a user", Users, 54321, "pay@corp.example"},
		{"a group with many members", Groups, 54320, "domain users"},
		{"an unknown number", Users, 54399, ""},
		{"a user's number among the groups", Groups, 54321, ""},
		{"the name of a local user", Users, 54322, ""},
		{"a name that resolves to another number", Users, 54323, ""},
		{"a name that does not resolve", Users, 54325, ""},
		{"a name that is an option", Users, 54326, ""},
		{"an empty name", Users, 54327, ""},
		{"a damaged answer", Users, 54328, ""},
	} {
		got, err := New().Name(t.Context(), c.db, c.id)
		if got != c.want || errors.Is(err, ErrNotFound) != (c.want == "") {
			t.Errorf("%s: Name = %q, %v, want %q", c.what, got, err, c.want)
		}
	}

	if got, err := New().Name(t.Context(), Users, 54329); err == nil || errors.Is(err, ErrNotFound) {
		t.Errorf("after a crash of getent, Name = %q, %v, want a failure that is not ErrNotFound", got, err)
	}
}

func TestMachineWithoutGetent(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	if got, err := New().Name(t.Context(), Users, 54321); !errors.Is(err, ErrNotFound) {
		t.Errorf("Name = %q, %v, want ErrNotFound", got, err)
	}
	if got, err := New().ID(t.Context(), Users, "root"); got != 0 || err != nil {
		t.Errorf("ID of root = %d, %v, want 0 from the file", got, err)
	}
}

// A lookup that has no turn starts no process, and its failure must not read as an unknown user.
func TestLookupWaitsForItsTurn(t *testing.T) {
	dir := installGetent(t, ": >started")
	s := New()
	for range maxRunning {
		s.running <- struct{}{}
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	if got, err := s.Name(ctx, Users, 54321); err == nil || errors.Is(err, ErrNotFound) {
		t.Errorf("Name = %q, %v, want a timeout", got, err)
	}
	if _, err := os.Stat(filepath.Join(dir, "started")); err == nil {
		t.Error("getent ran although all turns were taken")
	}
}

func TestHangingGetentIsKilled(t *testing.T) {
	installGetent(t, "exec /bin/sleep 600")
	ctx, cancel := context.WithTimeout(t.Context(), Timeout/50)
	defer cancel()
	if got, err := New().Name(ctx, Users, 54321); err == nil || !strings.Contains(err.Error(), "in time") {
		t.Errorf("Name = %q, %v, want a timeout", got, err)
	}
}

func TestGetentInheritsNoPrivileges(t *testing.T) {
	dir := installGetent(t, "/bin/cat /proc/$$/status /proc/$$/environ >seen; exit 2")
	t.Setenv("A_CREDENTIAL", "hidden")
	if _, err := New().Name(t.Context(), Users, 54321); !errors.Is(err, ErrNotFound) {
		t.Fatalf("Name failed with %v, want ErrNotFound", err)
	}

	seen, err := os.ReadFile(filepath.Join(dir, "seen"))
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"CapPrm:\t0000000000000000", "CapAmb:\t0000000000000000", "NoNewPrivs:\t1"} {
		if !strings.Contains(string(seen), want) {
			t.Errorf("the status of getent lacks %q:\n%s", want, seen)
		}
	}
	if strings.Contains(string(seen), "A_CREDENTIAL") {
		t.Error("getent got the caller's environment")
	}
}
