package setup

import (
	"errors"
	"io"
	"os"
	"strings"
	"testing"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

func textOf(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// warnings runs init with a token, and returns its standard error.
func warnings(t *testing.T, a Answers, token string) string {
	t.Helper()
	var stderr strings.Builder
	a.TokenFile = "-"
	if _, err := a.Run(t.Context(), strings.NewReader(token), io.Discard, &stderr); err != nil {
		t.Fatal(err)
	}
	return stderr.String()
}

func TestEnsureRejectsAClone(t *testing.T) {
	original := configuredAgent(t, "join_token_file: DIR/token")
	original.Name = "web-1"
	first, second := token(t, identity.JoinAgent), token(t, identity.JoinAgent)
	expectToken(t, original, first, first, true)
	if got, want := textOf(t, original.nameFile()), textOf(t, "testdata/agent.name"); got != want {
		t.Errorf("the name file has %q, want %q", got, want)
	}
	put(t, original.Dir+"/state/agent.json", "")

	clone := original
	clone.Name = "batch-1"
	_, err := piping(t, clone, second)
	cure := "--replace-token --name batch-1"
	for _, want := range []string{`"web-1"`, clone.Dir + "/key", clone.Dir + "/state", cure} {
		if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), want) {
			t.Errorf("on a clone: got %v, want a refusal that names %s", err, want)
		}
	}
	expectToken(t, original, second, first, false)

	replace := clone
	replace.Ensure, replace.ReplaceToken = false, true
	if got := warnings(t, replace, second); !strings.Contains(got, `still has the identity of "web-1"`) {
		t.Errorf("--replace-token printed %q, want a warning about the old identity", got)
	}
	expectToken(t, clone, first, second, false)
}

func TestMachineThatHasJoinedGetsAName(t *testing.T) {
	a := configuredAgent(t, "join_token_file: DIR/token")
	put(t, a.Dir+"/state/agent.json", "")

	a.Name = "web 1"
	if _, err := piping(t, a, ""); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("an invalid name: got %v, want a usage error", err)
	}
	a.Name = "web-1"
	if got := warnings(t, a, ""); !strings.Contains(got, "cannot tell whether it is a clone") {
		t.Errorf("the first run printed %q, want a note that the name is not verified", got)
	}
	if got := warnings(t, a, ""); got != "" {
		t.Errorf("the second run printed %q, want nothing", got)
	}
}

func TestTokenOfAnotherClusterCausesAWarning(t *testing.T) {
	a := configuredAgent(t, "join_token_file: DIR/token")
	put(t, a.Dir+"/key", textOf(t, "../../../../agent/internal/state/testdata/key.json"))
	foreign := token(t, identity.JoinAgent)
	parsed, _ := node.ParseToken(foreign)
	parsed.Pin = agent.SavedPins(a.Dir + "/key")[0]
	own, err := node.FormatToken(parsed)
	if err != nil {
		t.Fatal(err)
	}

	for _, replace := range []bool{false, true} {
		a.Ensure, a.ReplaceToken = !replace, replace
		if got := warnings(t, a, own); got != "" {
			t.Errorf("with a token of its own cluster, init printed %q, want nothing", got)
		}
		if got := warnings(t, a, foreign); !strings.Contains(got, "delete "+a.Dir+"/key and "+a.Dir+"/state") {
			t.Errorf("with another cluster's token, init printed %q, want the files to delete", got)
		}
	}
}
