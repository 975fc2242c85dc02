package errtext

import (
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
)

// frozenSource returns the code of the packages with frozen texts, in the form that the table uses: without comments,
// with the parts of each string joined, and with %v for every verb and concatenated variable.
func frozenSource(t *testing.T) string {
	t.Helper()
	var code []byte
	root := os.DirFS("../../..")
	for _, dir := range []string{
		"store", "store/secretdb", "identity", "secret", "internal/state/anchor", "internal/protocol/errcode",
		"internal/revocation",
		"server/internal/effects",
	} {
		files, err := fs.Glob(root, dir+"/*.go")
		if err != nil || len(files) == 0 {
			t.Fatalf("got %d files in %s and the error %v, want its source", len(files), dir, err)
		}
		for _, name := range files {
			raw, err := fs.ReadFile(root, name)
			if err != nil {
				t.Fatal(err)
			}
			if !strings.HasSuffix(name, "_test.go") {
				code = append(code, raw...)
			}
		}
	}
	code = regexp.MustCompile("\\s// .*|[\"`] ?\\+\\s*[\"`]").ReplaceAll(code, nil)
	code = regexp.MustCompile(`" \+ \w+ \+ "`).ReplaceAll(code, []byte("%v"))
	return regexp.MustCompile(`%[+.\d]*[a-zA-Z]`).ReplaceAllString(string(code), "%v")
}

func TestEveryRewordingHasItsSource(t *testing.T) {
	source := frozenSource(t)
	for _, r := range rewordings() {
		if !strings.Contains(source, r.frozen) {
			t.Errorf("the source has no message with %q: restore that text, or correct its rewording", r.frozen)
		}
	}
}

// With -v, this test lists each frozen text with what is shown.
func TestEveryRewordingIsShown(t *testing.T) {
	for _, r := range rewordings() {
		t.Logf("%s => %s", r.frozen, r.shown)
		message, want := r.frozen, r.shown
		for i := 1; strings.Contains(message, "%v"); i++ {
			sample := fmt.Sprint("value-", i)
			message = strings.Replace(message, "%v", sample, 1)
			want = strings.ReplaceAll(want, fmt.Sprint("$", i), sample)
			if !strings.Contains(want, sample) {
				t.Errorf("%q loses value %d of %q", r.shown, i, r.frozen)
			}
		}
		if got := Reword(message); got != want {
			t.Errorf("%q is shown as %q, want %q", message, got, want)
		}
		// A member rewords a finding, and the command line may do so again.
		if got := Reword(want); got != want {
			t.Errorf("a second rewording gives %q, want %q", got, want)
		}
	}
}

func TestRewordKeepsTheKindAndTheContext(t *testing.T) {
	const line = `a.yaml: invalid input: invalid input: common name "a \" $1" has 70 bytes: want 1 to 64. Fix it`
	const want = `a.yaml: invalid input: common name "a \" $1" must be 1 to 64 bytes long, not 70. Fix it`
	if got := OnePrefix(line); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestRewordLeavesOtherText(t *testing.T) {
	for _, message := range []string{
		"not found: secret shop/key",
		`invalid input: the note "the join has lapsed" is too long`,
		`invalid input: the note "the join has lapsed, and this text was cut sh...`,
		"a has no room for another client: first run countersign acme account update $(id) --clients 2",
	} {
		if got := Reword(message); got != message {
			t.Errorf("got %q, want the unchanged message %q", got, message)
		}
	}
}
