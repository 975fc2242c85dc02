package setup

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// The commented settings are valid, and have the values that apply without them.
func TestDefaultFiles(t *testing.T) {
	commented := regexp.MustCompile(`(?m)^#([a-z]|  [a-z_0-9]+:)`)
	for text, parse := range map[string]func([]byte) (any, error){
		defaultServer: func(b []byte) (any, error) { return config.ParseServer("server.yaml", b) },
		defaultAgent:  func(b []byte) (any, error) { return config.ParseAgent("agent.yaml", b) },
	} {
		open := commented.ReplaceAllString(text, "$1")
		// The file shows the former path, because any change to it would make dpkg stop an upgrade with a question.
		open = strings.Replace(open, config.FormerAdminSocket, config.DefaultAdminSocket, 1)
		plain, err := parse([]byte(text))
		full, fullErr := parse([]byte(open))
		if err != nil || fullErr != nil || open == text || !reflect.DeepEqual(plain, full) {
			t.Errorf("%v, %v:\n%+v\n%+v", err, fullErr, plain, full)
		}
	}
}

func token(t *testing.T, purpose string) string {
	secret, _ := node.NewSecret()
	s, err := node.FormatToken(node.Token{
		Addresses: []string{"ca-1:8443"}, Pin: node.Pin([]byte("key")), Secret: secret, Purpose: purpose,
	})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// typing runs init with the lines as answers, and returns all that it printed.
func typing(ctx context.Context, a Answers, lines ...string) (string, error) {
	var out strings.Builder
	q := &questions{in: bufio.NewScanner(strings.NewReader(strings.Join(lines, "\n") + "\n")), out: &out}
	err := a.complete(ctx, q, nil)
	if err == nil {
		err = a.write(ctx, &out)
	}
	return out.String(), err
}

func TestJoinByQuestions(t *testing.T) {
	dir, secret := t.TempDir(), token(t, identity.JoinServer)
	file := filepath.Join(dir, "server.yaml")
	if err := os.WriteFile(file, []byte(defaultServer), 0o644); err != nil {
		t.Fatal(err)
	}
	a := Answers{Dir: dir, DataDir: dir + "/my: data", Name: "1"}
	out, err := typing(t.Context(), a, "Join", secret, " example.org\r", "2001:db8::1")
	if err != nil || strings.Contains(out, secret) {
		t.Fatalf("%v: %s", err, out)
	}
	c, err := config.LoadServer(file)
	if err != nil || c.TrustDomain != "example.org" || c.Advertise != "[2001:db8::1]:8443" || c.Name != "1" ||
		c.DataDir != a.DataDir || !c.Audit.File.Compress {
		t.Fatalf("%v: %+v", err, c)
	}
	stored, _ := os.ReadFile(c.JoinTokenFile)
	if info, err := os.Stat(c.JoinTokenFile); err != nil || info.Mode() != 0o600 || string(stored) != secret+"\n" {
		t.Errorf("the token's file: %v, %v", info, err)
	}
	out, err = typing(t.Context(), a, "first")
	if !errors.Is(err, identity.ErrExists) || strings.Contains(out, "Trust") {
		t.Errorf("a second time: %v: %s", err, out)
	}
}

func TestTokenIsNotOverwritten(t *testing.T) {
	a, secret := Answers{Dir: t.TempDir(), Role: RoleAgent}, token(t, identity.JoinAgent)
	if err := os.WriteFile(a.service().tokenFile, []byte("\xef\xbb\xbf"+secret+"\r\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	if _, err := typing(t.Context(), a, token(t, identity.JoinAgent)); !errors.Is(err, identity.ErrExists) {
		t.Errorf("another token: %v", err)
	}
	a.TokenFile = a.service().tokenFile
	if _, err := typing(t.Context(), a); err != nil {
		t.Errorf("the same token: %v", err)
	}
	if c, err := config.LoadAgent(a.service().file); err != nil || c.Attest.JoinTokenFile != a.TokenFile ||
		!c.SDSWithoutHeader {
		t.Errorf("%+v: %v", c, err)
	}
}

func TestFoldersAreOpenUnderAnyUmask(t *testing.T) {
	parent := filepath.Join(t.TempDir(), "etc")
	defer syscall.Umask(syscall.Umask(0o077))
	if _, err := typing(t.Context(), Answers{Dir: parent + "/cs"}, "agent", token(t, identity.JoinAgent)); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(parent); err != nil || info.Mode().Perm() != 0o755 {
		t.Errorf("%v, %v", info.Mode(), err)
	}
}

func TestWrongAnswersWriteNothing(t *testing.T) {
	secret := token(t, identity.JoinAgent)
	for want, lines := range map[string][]string{
		"first, join or agent":  {"leader"},
		"got no answer":         {"first"},
		"trust_domain":          {"first", "an example", "", "none"},
		"wildcard address":      {"first", "example.org", "0.0.0.0", "none"},
		"token create --server": {"join", secret},
		"Give its name":         {"first", "example.org", "", ""},
		"backups are required":  {"restore"},
		"Copy the whole token":  {"agent", secret[:len(secret)-9]},
	} {
		dir := t.TempDir()
		_, err := typing(t.Context(), Answers{Dir: dir}.withData(dir, lines[0]), lines...)
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) ||
			strings.Contains(err.Error(), secret[:40]) {
			t.Errorf("want %q: %v", want, err)
		}
		if left, _ := os.ReadDir(dir); len(left) > 0 {
			t.Errorf("%s: it wrote %v", want, left)
		}
	}
}

// withData keeps a member away from this machine's real data folder.
func (a Answers) withData(dir, role string) Answers {
	if role != RoleAgent {
		a.DataDir = dir
	}
	return a
}

func TestInterruptEndsAQuestion(t *testing.T) {
	silent, w := io.Pipe()
	defer w.Close()
	ctx, stop := context.WithCancel(t.Context())
	stop()
	if err := new(Answers).complete(ctx, &questions{bufio.NewScanner(silent), io.Discard}, nil); err == nil {
		t.Error("no error")
	}
}

func TestUnitNeeds(t *testing.T) {
	for dir, want := range map[string]string{
		"": "", "/var/lib/countersign/": "", "/var/lib/countersign/a": "", "/home/a/data": "cannot see",
		"/var/lib/countersign2": `ReadWritePaths="/var/lib/countersign2"`, "/srv/1 %": `ReadWritePaths="/srv/1 %%"`,
	} {
		if got := unitNeeds(dir); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%q: got %q, want %q", dir, got, want)
		}
	}
}
