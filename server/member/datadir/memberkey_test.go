package datadir

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"

	"countersign.io/countersign/server/member/internal/leaktest"
)

// A member's lasting key outlives its process, is nowhere in the clear, and moves to the newest data key when it is
// told to.
func TestMemberKeyFile(t *testing.T) {
	c := serverConfig(t.TempDir())
	open := func() *Dir {
		t.Helper()
		d, err := Open(context.Background(), c, bootstrap)
		if err == nil {
			err = d.OpenMemberKey(slog.New(slog.DiscardHandler))
		}
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	d := open()
	public := d.MemberKey.Public
	scalar, err := d.MemberKey.Private.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	d.Close()
	d = open()
	if !bytes.Equal(d.MemberKey.Public, public) ||
		d.MemberKey.SelfSigned.Leaf.URIs[0].String() != "spiffe://example.org/countersign/member/ca-1" {
		t.Fatal("another key, or another's name, after a restart")
	}
	raw, err := os.ReadFile(d.File(memberKeyName))
	if err != nil || len(leaktest.Find(raw, map[string][]byte{"the key": scalar})) > 0 {
		t.Fatalf("%v, or the key is readable", err)
	}
	// The data key that it is sealed under goes.
	number, _, err := d.DataKeys.Generate(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if err := d.DataKeys.Activate(number); err != nil {
		t.Fatal(err)
	}
	if err := d.resealMemberKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	again, err := os.ReadFile(d.File(memberKeyName))
	if err != nil || bytes.Equal(raw, again) || strings.Contains(string(again), ".damaged") {
		t.Fatalf("it was not sealed anew: %v", err)
	}
	if err := d.resealMemberKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	if same, err := os.ReadFile(d.File(memberKeyName)); err != nil || !bytes.Equal(same, again) {
		t.Errorf("it was written for nothing: %v", err)
	}
	d.Close()
	d = open()
	if !bytes.Equal(d.MemberKey.Public, public) {
		t.Error("another key after it was sealed anew")
	}
	d.Close()

	// A file that is temporarily unreadable, or from a newer release, stays unchanged.
	for name, change := range map[string]func(string) error{
		"group": func(f string) error { return os.Chmod(f, 0o640) },
		"newer": func(f string) error {
			return os.WriteFile(f, bytes.Replace(again, []byte(`"version":1`), []byte(`"version":2`), 1), 0o600)
		},
	} {
		if err := change(d.File(memberKeyName)); err != nil {
			t.Fatal(err)
		}
		d, err := Open(context.Background(), c, bootstrap)
		if err != nil {
			t.Fatal(err)
		}
		if err := d.OpenMemberKey(slog.New(slog.DiscardHandler)); err == nil ||
			exists(d.File(memberKeyName+".damaged")) {
			t.Errorf("%s: %v", name, err)
		}
		d.Close()
		if err := errors.Join(os.Chmod(d.File(memberKeyName), 0o600),
			os.WriteFile(d.File(memberKeyName), again, 0o600)); err != nil {
			t.Fatal(err)
		}
	}

	// Gone, damaged, or another member's: this one makes another and goes on.
	seen := map[string]bool{string(public): true}
	for name, spoil := range map[string]func(string) error{
		"gone":  os.Remove,
		"empty": func(f string) error { return os.WriteFile(f, nil, 0o600) },
		"of another place": func(f string) error {
			return os.WriteFile(f, bytes.Replace(again, []byte(`"sealed":"A`), []byte(`"sealed":"B`), 1), 0o600)
		},
	} {
		if err := spoil(d.File(memberKeyName)); err != nil {
			t.Fatal(err)
		}
		d = open()
		if seen[string(d.MemberKey.Public)] {
			t.Errorf("%s: the same key", name)
		}
		seen[string(d.MemberKey.Public)] = true
		fresh := d.MemberKey.Public
		d.Close()
		if d = open(); !bytes.Equal(d.MemberKey.Public, fresh) {
			t.Errorf("%s: the new key did not last", name)
		}
		d.Close()
	}
}
