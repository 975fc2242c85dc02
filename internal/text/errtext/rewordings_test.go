package errtext

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/internal/testing/oldtext"
)

// The tests of oldtext's entries show that the product still makes these texts.
func TestOnlyWhatReleasesMatchIsReworded(t *testing.T) {
	matched := []oldtext.Text{
		oldtext.NoEntry, oldtext.JoinLapsed, oldtext.LeaseWaits, oldtext.Managed,
	}
	for _, r := range rewordings {
		words := strings.ReplaceAll(r.frozen, "%v", "shop")
		if !slices.ContainsFunc(matched, func(x oldtext.Text) bool { return strings.Contains(x.Words, words) }) {
			t.Errorf("got a rewording of %q, want only texts of oldtext. Change this text where it is made", r.frozen)
		}
	}
}

// With -v, this test lists each frozen text with what is shown.
func TestEveryRewordingIsShown(t *testing.T) {
	for _, r := range rewordings {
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
	const line = `a.yaml: invalid input: invalid input: it is managed by "a \" $1", which puts it back as it was: ` +
		"change that instead. Fix it"
	const want = `a.yaml: invalid input: this record is managed by "a \" $1". The next apply or sync will undo your ` +
		"change, so edit the source instead. Fix it"
	if got := OnePrefix(line); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestRewordLeavesOtherText(t *testing.T) {
	for _, message := range []string{
		"not found: secret shop/key",
		`invalid input: the note "the join has lapsed" is too long`,
		`invalid input: the note "the join has lapsed, and this text was cut sh...`,
		"it is managed by $(id), which puts it back as it was: change that instead",
	} {
		if got := Reword(message); got != message {
			t.Errorf("got %q, want the unchanged message %q", got, message)
		}
	}
}
