package datadir

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/seal"
)

func serverConfig(dir string) *config.Server {
	return &config.Server{TrustDomain: "example.org", Name: "ca-1", DataDir: filepath.Join(dir, "data")}
}

func openClose(t *testing.T, c *config.Server) error {
	t.Helper()
	d, err := Open(context.Background(), c, bootstrap)
	if err != nil {
		return err
	}
	return d.Close()
}

// TestDataDirCrashes leaves a bootstrap's folder as a crash after each file would, and opens it again.
func TestDataDirCrashes(t *testing.T) {
	files := []string{"lock", "kek", "keyring", "member.key", "member.json"} // in the order of their writing
	for n := range len(files) + 1 {
		c := serverConfig(t.TempDir())
		if err := openClose(t, c); err != nil {
			t.Fatal(err)
		}
		for _, f := range files[n:] {
			if err := os.Remove(filepath.Join(c.DataDir, f)); err != nil {
				t.Fatal(err)
			}
		}
		if err := openClose(t, c); err != nil {
			t.Errorf("a crash after %v: %v", files[:n], err)
		}
	}
}

// A folder with a log or state but no member.json is not initialized again.
func TestDataDirIncomplete(t *testing.T) {
	for _, kept := range []string{"raft", "state"} {
		c := serverConfig(t.TempDir())
		if err := os.MkdirAll(filepath.Join(c.DataDir, kept), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(c.DataDir, 0o700); err != nil {
			t.Fatal(err)
		}
		err := openClose(t, c)
		if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), "incomplete") {
			t.Errorf("%s: %v", kept, err)
		}
		if _, err := os.Stat(filepath.Join(c.DataDir, "keyring")); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s: it made a keyring: %v", kept, err)
		}
	}
}

func TestDataDirLocked(t *testing.T) {
	c := serverConfig(t.TempDir())
	d, err := Open(context.Background(), c, bootstrap)
	if err != nil {
		t.Fatal(err)
	}
	if err := openClose(t, c); !errors.Is(err, durable.ErrLocked) {
		t.Errorf("opened twice: %v", err)
	}
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
	if err := openClose(t, c); err != nil {
		t.Errorf("after its owner's end: %v", err)
	}
	c.Name = "ca-2"
	if err := openClose(t, c); !errors.Is(err, identity.ErrPrecondition) ||
		!strings.Contains(err.Error(), `belongs to member "ca-1"`) {
		t.Errorf("another's: %v", err)
	}
	c.Name = "ca-1" // the refused start released the lock
	if err := openClose(t, c); err != nil {
		t.Error(err)
	}
}

func TestAuthoritiesFile(t *testing.T) {
	c := serverConfig(t.TempDir())
	d, err := Open(context.Background(), c, bootstrap)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	warnings := 0
	load := func() (store.Known, error) { return d.LoadKnown(func(string, ...any) { warnings++ }) }
	if got, err := load(); err != nil || got.Revision != 0 {
		t.Errorf("before there is any: %v, %v", got, err)
	}
	want := store.Known{
		Revision: 9, Level: 3, Sequence: 4,
		Authorities: []identity.Authority{{ID: "a1", Kind: identity.AuthorityX509, Revision: 7}},
		Members:     []identity.Member{{ID: "m1", Address: "m1:1", Key: []byte("key")}},
	}
	if err := d.SaveKnown(want); err != nil {
		t.Fatal(err)
	}
	if got, err := load(); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
	// A daily rotation leaves this many revoked authorities within three years.
	old := identity.Authority{Kind: identity.AuthorityX509, State: identity.AuthorityRevoked, Cert: make([]byte, 4<<10)}
	if err := d.SaveKnown(store.Known{Authorities: slices.Repeat([]identity.Authority{old}, 1000)}); err != nil {
		t.Fatal(err)
	}
	if got, err := load(); err != nil || len(got.Authorities) != 1000 {
		t.Errorf("after many rotations: %d authorities, %v", len(got.Authorities), err)
	}
	// The first release writes only the authorities. The revision is then the highest among them.
	list := `[{"id":"a1","kind":"x509","state":"active","public_key":null,"sealed_key":null,"not_before":"2026-01-01T00:00:00Z","not_after":"2027-01-01T00:00:00Z","revision":7}]`
	unsummed := `{"version":1,"authorities":` + list
	first := fmt.Sprintf(`%s,"crc32c":%d}`, unsummed, *castagnoli([]byte(list)))
	if err := os.WriteFile(d.File("authorities.json"), []byte(first), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := load(); err != nil || got.Revision != 7 || len(got.Authorities) != 1 ||
		got.Authorities[0].ID != "a1" {
		t.Errorf("of the first release: %+v, %v", got, err)
	}
	// It is a copy of what the state has: without it the member goes on.
	for _, bad := range []string{"", "{", `[]`, unsummed + `}`, unsummed + `,"crc32c":1}`} {
		if err := os.WriteFile(d.File("authorities.json"), []byte(bad), 0o600); err != nil {
			t.Fatal(err)
		}
		warnings = 0
		if got, err := load(); err != nil || got.Revision != 0 || warnings != 1 {
			t.Errorf("%q: %+v, %v, %d warnings", bad, got, err, warnings)
		}
		if got, err := load(); err != nil || got.Revision != 0 || warnings != 1 {
			t.Errorf("%q, at the next start: %+v, %v, %d warnings", bad, got, err, warnings)
		}
		if raw, err := os.ReadFile(d.File(damagedAuthorities)); err != nil || string(raw) != bad {
			t.Errorf("%q was not kept: %q, %v", bad, raw, err)
		}
	}
	if err := os.WriteFile(d.File("authorities.json"), []byte(`{"version":2}`), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := load(); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), "newer release") {
		t.Errorf("of a newer release: %v", err)
	}
}

// FuzzMemberFile: whatever lies there, only this member's own file is accepted.
func FuzzMemberFile(f *testing.F) {
	if seeds, err := filepath.Glob("testdata/fuzz/FuzzMemberFile/*"); err != nil || len(seeds) < 3 {
		f.Fatalf("found %d seeds: %v", len(seeds), err)
	}
	c := serverConfig("/absent")
	f.Fuzz(func(t *testing.T, raw []byte) {
		d := &Dir{path: c.DataDir, TrustDomain: spiffeid.RequireTrustDomainFromString(c.TrustDomain)}
		err := d.loadMember(raw, c)
		if err != nil {
			if !errors.Is(err, identity.ErrInvalid) && !errors.Is(err, identity.ErrPrecondition) {
				t.Errorf("%q: %v", raw, err)
			}
			return
		}
		var m memberFile
		if json.Unmarshal(raw, &m) != nil || m.Version != 1 || m.TrustDomain != c.TrustDomain || m.Name != c.Name {
			t.Errorf("%q is accepted", raw)
		}
	})
}

// TestLogGone: a member that ran does not begin anew because its log is gone.
func TestLogGone(t *testing.T) {
	for name, left := range map[string]string{
		"a cluster that it began":       "authorities.json",
		"members that it knew":          "raft/peers.json",
		"a file outside raft/":          "clock.json",
		"entries that it applied":       "applied",
		"a snapshot":                    "raft/snapshots/2-10-1/meta.json",
		"nothing: it never came so far": "",
	} {
		for _, log := range []string{"missing", "empty", "there"} {
			d := &Dir{path: t.TempDir(), member: memberFile{Bootstrap: true}}
			write := func(file, content string) {
				if err := os.MkdirAll(filepath.Dir(d.File(file)), 0o700); err != nil {
					t.Fatal(err)
				}
				if err := os.WriteFile(d.File(file), []byte(content), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			if left != "" {
				write(left, "{}")
			}
			switch log {
			case "empty":
				write("raft/log.db", "")
			case "there":
				write("raft/log.db", "x")
			}
			err := d.checkLog()
			if bad := log != "there" && left != ""; bad != (err != nil) ||
				bad && (!errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), "log.db")) {
				t.Errorf("%s, log %s: %v", name, log, err)
			}
		}
	}
}

// bootstrap makes an empty folder that of a new cluster.
var bootstrap = Options{Origin: func(context.Context, *Dir) (Origin, error) {
	keyring, err := seal.NewKeyring()
	return Origin{Keyring: keyring, Bootstrap: true}, err
}}
