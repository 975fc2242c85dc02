package datadir

import (
	"errors"
	"os"
	"slices"
	"testing"
)

// The folder of a member that left is emptied except for the audit log and the seal key, even if a crash
// interrupts that.
func TestForget(t *testing.T) {
	d := &Dir{path: t.TempDir()}
	make := func() {
		for _, name := range []string{"raft", "state", "audit"} {
			if err := errors.Join(os.MkdirAll(d.File(name), 0o700),
				os.WriteFile(d.File(name)+"/x", nil, 0o600)); err != nil {
				t.Fatal(err)
			}
		}
		for _, name := range []string{
			"member.json", "keyring", "member.key", "authorities.json", "issued.json", "acme.journal",
			"clock.json", "applied", "kek", "lock",
		} {
			if err := os.WriteFile(d.File(name), []byte("{}"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	names := func() (out []string) {
		all, err := os.ReadDir(d.path)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range all {
			out = append(out, e.Name())
		}
		return out
	}
	make()
	before := names()
	if err := d.clearIfLeft(t.Context()); err != nil || !slices.Equal(names(), before) {
		t.Fatalf("a member that has not left: %v: %v", err, names())
	}
	for _, broken := range []string{"", "member.json", "raft"} {
		make()
		if broken != "" {
			if err := os.RemoveAll(d.File(broken)); err != nil {
				t.Fatal(err)
			}
		}
		if err := errors.Join(os.WriteFile(d.File(leftFile), nil, 0o600), d.clearIfLeft(t.Context())); err != nil {
			t.Fatal(err)
		}
		if got := names(); !slices.Equal(got, []string{"audit", "kek", "lock"}) {
			t.Errorf("without %q: left are %v", broken, got)
		}
	}
}
