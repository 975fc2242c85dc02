package secrets

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secrettemplate"
)

const noOutput = "no file"

func templateFolder(t *testing.T, dir string) *Folder {
	const text = "${countersign:database/a#username|url}:${countersign:database/a#password|url}\n${countersign:b|json}"
	parsed, err := secrettemplate.Parse("out", text, secrettemplate.MaxFile)
	if err != nil {
		t.Fatal(err)
	}
	var items []Item
	for _, p := range parsed.Placeholders {
		items = append(items, Item{Selector{p.Name, p.Field}, p.Key, p})
	}
	return &Folder{Set: NewSet(items), Dir: dir, Mode: 0o600}
}

func valueOf(name, value string) State {
	return State{Name: name, Secret: &secretv1.Secret{Id: "id", Value: []byte(value)}}
}

func nthLogin(n int) State {
	return valueOf("database/a", fmt.Sprintf(`{"username":"u%d","password":"p%[1]d"}`, n))
}

func wantOutput(t *testing.T, s *Folder, want string, after ...State) {
	t.Helper()
	for _, st := range after {
		s.Apply(st)
	}
	if _, err := s.Sync(); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(s.Dir, "out"))
	if errors.Is(err, os.ErrNotExist) {
		got = []byte(noOutput)
	}
	if string(got) != want || (s.Missing() != nil) != (want == noOutput) {
		t.Fatalf("got %q while lacking %v, want %q", got, s.Missing(), want)
	}
}

func TestOutputFollowsItsSecrets(t *testing.T) {
	s := templateFolder(t, t.TempDir())
	if req := s.Request(); !slices.Equal(req.Names, []string{"b", "database/a"}) || len(req.Uses) != 3 {
		t.Errorf("it asks for %v, want each secret once and a use for each placeholder", req)
	}
	wantOutput(t, s, noOutput, nthLogin(1))
	wantOutput(t, s, "u1:p1\n\"x\"", valueOf("b", "x"))
	opened, err := os.Open(filepath.Join(s.Dir, "out"))
	if err != nil {
		t.Fatal(err)
	}
	defer opened.Close()
	wantOpened := func(want string) {
		t.Helper()
		got := make([]byte, len(want))
		if _, err := opened.ReadAt(got, 0); err != nil || string(got) != want {
			t.Errorf("an earlier reader gets %q (%v), want %q", got, err, want)
		}
	}
	wantOutput(t, s, "u2:p2\n\"x\"", nthLogin(2))
	wantOpened("u1:p1")
	s.Fail(identity.ErrUnavailable)
	wantOutput(t, s, "u2:p2\n\"x\"")
	wantOutput(t, s, noOutput, State{Name: "b", Err: identity.ErrDenied})
	if left, err := filepath.Glob(filepath.Join(s.Dir, "*", "out")); err != nil || len(left) > 0 {
		t.Errorf("got the files %v (%v), want none in any generation", left, err)
	}
	wantOutput(t, s, "u2:p2\n\"\"", valueOf("b", ""))
}

func TestOutputOutlastsARestartButNotItsSecret(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, first := templateFolder(t, t.TempDir()), nthLogin(1)
		first.Secret.ExpiresAt = api.TimeToWire(time.Now().Add(time.Hour))
		wantOutput(t, s, "u1:p1\n\"x\"", first, valueOf("b", "x"))
		s = templateFolder(t, s.Dir)
		s.Restore()
		wantOutput(t, s, "u1:p1\n\"x\"")
		// A member confirms a login without its password.
		wantOutput(t, s, "u1:p1\n\"y\"", valueOf("database/a", ""), valueOf("b", "y"))
		time.Sleep(time.Hour)
		wantOutput(t, s, noOutput)
	})
}

func TestUnusableValueIsReportedWithItsLine(t *testing.T) {
	for want, st := range map[string]State{
		"line 1: ":                               valueOf("database/a", `{"username":"s3cret"}`),
		"line 2: the value is not UTF-8":         valueOf("b", "s3cret\xff"),
		"line 2: the encoded value is too large": valueOf("b", "s3cret"+strings.Repeat("\x00", 60000)),
	} {
		s := templateFolder(t, t.TempDir())
		wantOutput(t, s, noOutput, nthLogin(1), valueOf("b", "x"), st)
		err := s.Missing()
		if Passing(err) || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("got %v, want a lasting error with %q and without the value", err, want)
		}
	}
}
