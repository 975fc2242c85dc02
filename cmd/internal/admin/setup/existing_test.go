package setup

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func put(t *testing.T, path, text string) {
	t.Helper()
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o600)); err != nil {
		t.Fatal(err)
	}
}

// piping runs init with a token on standard input, or without a token.
func piping(t *testing.T, a Answers, token string) (*Result, error) {
	if token != "" {
		a.TokenFile = "-"
	}
	stdin := strings.NewReader(token)
	result, err := a.Run(t.Context(), stdin, io.Discard, io.Discard)
	if err == nil && stdin.Len() > 0 {
		t.Error("init left its standard input unread, which breaks the pipe")
	}
	return result, err
}

// expectToken runs init with the token given, and checks which token is stored afterwards.
func expectToken(t *testing.T, a Answers, given, want string, changed bool) {
	t.Helper()
	result, err := piping(t, a, given)
	if err != nil {
		t.Fatal(err)
	}
	stored, err := os.ReadFile(result.TokenFile)
	if string(stored) != want+"\n" || result.Changed != changed {
		t.Errorf("stored %q (%v) with changed = %t, want %q and %t", stored, err, result.Changed, want, changed)
	}
}

func TestEnsureMember(t *testing.T) {
	a := Answers{
		Role: RoleJoin, Ensure: true, Dir: t.TempDir(), DataDir: t.TempDir(), TrustDomain: "example.org",
		Advertise: "ca-2", Name: "ca-2",
	}
	if _, err := piping(t, a, ""); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a new machine without a token: got %v, want a usage error", err)
	}

	first, second := token(t, identity.JoinServer), token(t, identity.JoinServer)
	expectToken(t, a, first, first, true)
	expectToken(t, a, first, first, false)
	expectToken(t, a, "", first, false)
	expectToken(t, a, second, second, true)

	put(t, a.DataDir+"/member.json", "")
	expectToken(t, a, first, second, false)
	expectToken(t, Answers{Role: RoleJoin, Ensure: true, Dir: a.Dir}, "", second, false)
}

// configuredAgent has all its files in a directory of the test.
func configuredAgent(t *testing.T, attest string) Answers {
	dir := t.TempDir()
	put(t, dir+"/agent.yaml", strings.ReplaceAll(
		fmt.Sprintf("version: 1\nkey_file: DIR/key\nstate_dir: DIR/state\nattest: {%s}\n", attest), "DIR", dir))
	return Answers{Role: RoleAgent, Ensure: true, Dir: dir}
}

func TestEnsureAgent(t *testing.T) {
	registered, err := os.ReadFile("../../../../agent/internal/state/testdata/key.json")
	var record map[string]any
	if err := errors.Join(err, json.Unmarshal(registered, &record)); err != nil {
		t.Fatal(err)
	}
	delete(record, "spiffe_id")
	unregistered, _ := json.Marshal(record)

	a := configuredAgent(t, "join_token_file: DIR/elsewhere")
	first, second := token(t, identity.JoinAgent), token(t, identity.JoinAgent)
	expectToken(t, a, first, first, true)
	put(t, a.Dir+"/key", string(unregistered))
	expectToken(t, a, second, second, true)
	put(t, a.Dir+"/key", string(registered))
	expectToken(t, a, first, second, false)

	put(t, a.Dir+"/key", string(registered[:20]))
	if _, err := piping(t, a, first); err == nil || !strings.Contains(err.Error(), "cannot tell") {
		t.Errorf("with a damaged key: got %v, want an error", err)
	}
	put(t, a.Dir+"/state/agent.json", "")
	expectToken(t, a, first, second, false)

	a.Ensure = false
	_, err = piping(t, a, first)
	for _, want := range []string{"--ensure", "--replace-token", a.Dir + "/elsewhere"} {
		if !errors.Is(err, identity.ErrExists) || !strings.Contains(err.Error(), want) {
			t.Errorf("plain init: got %v, want a refusal that names %s", err, want)
		}
	}

	a.ReplaceToken = true
	if _, err := piping(t, a, "\n"); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("an empty token: got %v, want a usage error", err)
	}
	expectToken(t, a, second, second, false)
	expectToken(t, a, first, first, true)
}

func TestEvictionIsAdvisedOnlyAfterANewToken(t *testing.T) {
	a := configuredAgent(t, "join_token_file: DIR/token")
	put(t, a.Dir+"/state/agent.json", "")
	given := token(t, identity.JoinAgent)

	for _, step := range []struct {
		replace bool
		want    string
	}{{false, "Do not evict"}, {true, "now joins again"}, {true, "already had this token"}} {
		run := Answers{Role: RoleAgent, Dir: a.Dir, TokenFile: "-", Ensure: !step.replace, ReplaceToken: step.replace}
		var out strings.Builder
		_, err := run.Run(t.Context(), strings.NewReader(given), &out, io.Discard)
		if err != nil || !strings.Contains(out.String(), step.want) {
			t.Errorf("init printed %q with error %v, want %q", &out, err, step.want)
		}
	}
}

func TestTokenReplacesOnlyARegularFile(t *testing.T) {
	a := configuredAgent(t, "join_token_file: DIR/link")
	if err := os.Symlink("agent.yaml", a.Dir+"/link"); err != nil {
		t.Fatal(err)
	}
	if _, err := piping(t, a, token(t, identity.JoinAgent)); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("got %v, want a refusal", err)
	}
}
