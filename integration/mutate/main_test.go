package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func write(t *testing.T, root string, files map[string]string) string {
	t.Helper()
	for name, text := range files {
		path := filepath.Join(root, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o750); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return root
}

func TestListedFunctionsExist(t *testing.T) {
	targets, err := readTargets("../..")
	if err != nil || len(targets) == 0 {
		t.Fatalf("got %d packages and the error %v, want the lists", len(targets), err)
	}
	for pkg, target := range targets {
		if _, err := readSource(filepath.Join("../..", pkg), target.functions); err != nil {
			t.Errorf("%s: got %v, want every listed function", pkg, err)
		}
	}
}

func TestMistakesInTheLists(t *testing.T) {
	for want, c := range map[string]struct{ functions, harmless string }{
		"was not found":    {"[p]\ngone", ""},
		"is not listed":    {"[other]\nf", ""},
		"before the first": {"f", ""},
		"gives no reason":  {"[p]\nf", "[p]\nf: a => true\nf: b => true\n\tbecause"},
		"which is not in":  {"[p]\nf", "[other]\nf: a => true\n\tbecause"},
	} {
		files := map[string]string{functionsFile: c.functions, harmlessFile: c.harmless, "p/p.go": "package p"}
		err := run(t.Context(), options{root: write(t, t.TempDir(), files), packages: []string{"./p/"}}, t.Output())
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got the error %v, want %q", err, want)
		}
	}
}

func TestMutantsOfAFunction(t *testing.T) {
	for body, want := range map[string]string{
		"if a { g() }; if a { g() }":            "a => false; a => true; a => false (2); a => true (2)",
		"return a && !b":                        "a && !b => false; a => true; !b => true",
		"x = !(a || b)":                         "!(a || b) => false; a => false; b => false",
		"if a || b { return errors.New(x) }":    "a => false; b => false",
		"if a && (b || c) { return bad(x) }":    "b => false; c => false",
		"if err != nil { return err }":          "err != nil => false",
		"if a { return err }":                   "a => false; a => true",
		"switch { case a, b: return bad(x) }":   "a => false; b => false",
		"for a < b+1 { return true }":           "a < b+1 => false",
		"l.require(a, x); switch x { case b: }": "a => true",
		"g(func() bool { return h() })":         "h() => false; h() => true",
	} {
		text := "package p\nfunc (*T) f() any { " + body + " }\nfunc unlisted() bool { return z }"
		src, err := readSource(write(t, t.TempDir(), map[string]string{"p.go": text}), []string{"T.f"})
		if err != nil {
			t.Fatal(err)
		}
		var names []string
		for _, m := range src.mutants {
			names = append(names, strings.TrimPrefix(m.name, "T.f: "))
		}
		if got := strings.Join(names, "; "); got != want {
			t.Errorf("%s: got the mutants %q, want %q", body, got, want)
		}
	}
}

// script answers each run with its next letter: passed, failed, timed out, or failed elsewhere than at mutant 0.
type script struct {
	letters string
	ran     []string
}

func (s *script) run(_ context.Context, test string, _ int, _ time.Duration) (testRun, error) {
	if len(s.ran) == len(s.letters) {
		return testRun{}, context.Canceled
	}
	letter := s.letters[len(s.ran)]
	s.ran = append(s.ran, test)
	if letter == 'e' {
		return testRun{Test: test, Outcome: failed}, nil
	}
	outcomes := map[byte]outcome{'p': passed, 'f': failed, 't': unfinished}
	return testRun{Test: test, Outcome: outcomes[letter], Reached: []int{0}}, nil
}

func TestOnlyARepeatableFailureKills(t *testing.T) {
	baseline := []testRun{
		{"slow", passed, 4, []int{0}},
		{"quick", passed, 3, []int{0}},
		{"unrelated", passed, 2, []int{1}},
		{"broken", failed, 1, []int{0}},
	}
	for letters, want := range map[string]verdict{
		"fpf":  {killed, "quick"},
		"pfpf": {killed, "slow"},
		"tfpf": {killed, "slow"},
		"pp":   {survived, "the tests that reach it pass"},
		"tp":   {undecided, "quick did not finish"},
		"ffp":  {undecided, "quick is flaky"},
		"fppp": {undecided, "quick is flaky"},
		"ep":   {undecided, "quick is flaky"},
	} {
		s := &script{letters: letters}
		got, err := judge(t.Context(), s.run, baseline, 0)
		if got != want || err != nil || len(s.ran) != len(letters) {
			t.Errorf("outcomes %s: got %v and the error %v after running %v, want %v", letters, got, err, s.ran, want)
		}
	}
}

func TestResuming(t *testing.T) {
	path := filepath.Join(t.TempDir(), "results.json")
	for _, step := range []struct {
		what, fingerprint, letters string
		want                       status
	}{
		{"the only test is broken", "a", "f", survived},
		{"it passes, and the run is interrupted", "a", "pf", ""},
		{"the mutant times out", "a", "t", undecided},
		{"it is tried again", "a", "fpf", killed},
		{"nothing is left to do", "a", "", killed},
		{"the code has changed", "b", "pp", survived},
	} {
		s, res := &script{letters: step.letters}, loadResults(path, step.fingerprint)
		err := res.complete(t.Context(), s.run, []string{"test"}, 1, 1)
		got := res.Verdicts[0].Status
		if got != step.want || len(s.ran) != len(s.letters) || (err != nil) != (step.want == "") {
			t.Fatalf("%s: got %q and the error %v after %d runs, want %q after %d",
				step.what, got, err, len(s.ran), step.want, len(s.letters))
		}
	}
}

func TestRealPackage(t *testing.T) {
	const code = `package p
func allowed(admin, banned bool) bool { return admin && !banned }`
	const tests = `package p
import ("os"; "testing")
func TestAllowed(t *testing.T) {
	_, err := os.Stat("testdata/strict")
	if !allowed(true, false) || allowed(false, false) || (err == nil && allowed(true, true)) { t.Fail() }
}
func TestHangs(t *testing.T) { for os.Getenv("MUTANT") == "99" {} }`
	root := write(t, t.TempDir(), map[string]string{
		"go.mod": "module m\ngo 1.26", "p/p.go": code, functionsFile: "[p]\nallowed", harmlessFile: "",
	})
	for _, step := range []struct {
		file, text, want string
		err              error
	}{
		{"p/p_test.go", "package p", "0 killed, 0 harmless, 3 survived", errFindings},
		{"p/p_test.go", tests, "survived p/p.go:2: allowed: !banned => true", errFindings},
		{harmlessFile, "[p]\nallowed: !banned => true\n\tbecause", "2 killed, 1 harmless, 0 survived", nil},
		{"p/testdata/strict", "", "outdated p: allowed: !banned => true", errFindings},
	} {
		var out strings.Builder
		err := run(t.Context(), options{root: write(t, root, map[string]string{step.file: step.text})}, &out)
		if !errors.Is(err, step.err) || !strings.Contains(out.String(), step.want) {
			t.Fatalf("after writing %s: got the error %v and\n%s\nwant %v and %q",
				step.file, err, &out, step.err, step.want)
		}
	}
	if got, err := os.ReadFile(filepath.Join(root, "p/p.go")); string(got) != code {
		t.Errorf("got the source %q (%v), want it unchanged", got, err)
	}
	b := binary{path: filepath.Join(root, "bin/mutate/p/mutants.test"), dir: root}
	if r, err := b.run(t.Context(), "TestHangs", 99, 50*time.Millisecond); err != nil || r.Outcome != unfinished {
		t.Errorf("a test that hangs: got %+v and the error %v, want it unfinished", r, err)
	}
}

func TestMistypedPackageIsReportedBeforeAnyWork(t *testing.T) {
	root := write(t, t.TempDir(), map[string]string{
		"p/p.go": "package p\nfunc allowed(a bool) bool { return a }", functionsFile: "[p]\nallowed", harmlessFile: "",
	})
	var out strings.Builder
	err := run(t.Context(), options{root: root, list: true, packages: []string{"./p/", "q"}}, &out)
	if err == nil || !strings.Contains(err.Error(), `"q"`) || !strings.HasSuffix(err.Error(), ": p") || out.Len() > 0 {
		t.Errorf("got the error %v and the output %q, want only an error that names q and offers p", err, &out)
	}
}
