package secrets

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/workloadapi/secrets"
)

// templateFile returns the argument of --template-file for the variable CONFIG.
func templateFile(t *testing.T, text string) []string {
	path := filepath.Join(t.TempDir(), "app.yaml.tmpl")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return []string{"CONFIG=" + path}
}

func TestTemplatesFollow(t *testing.T) {
	s, updates, env, err := start(t, Flags{
		Templates:     []string{"URL=db://h?p=${countersign:a|url}"},
		TemplateFiles: templateFile(t, "[${countersign:a|yaml}, ${countersign:b#x|yaml}]"), OnChange: "signal:hup",
	}, value("a", "\x00"), value("b", `{"x":"y"}`))
	if err != nil || len(env) != 2 || env[0] != "URL=db://h?p=%00" || !strings.HasSuffix(env[1], "/CONFIG.yaml") {
		t.Fatalf("got %q (%v), want the URL and the path of CONFIG.yaml", env, err)
	}
	path := strings.TrimPrefix(env[1], "CONFIG=")
	if info, err := os.Stat(path); err != nil || info.Mode() != 0o600 {
		t.Errorf("got %v (%v), want a file of mode 0600", info, err)
	}
	updates <- withdrawn("b", codes.Unavailable)
	updates <- value("a", "two")
	<-s.Orders()
	if got, err := os.ReadFile(path); string(got) != `["two", "y"]` {
		t.Errorf("the file has %q (%v) at the signal, want the new a and the old b", got, err)
	}
	updates <- withdrawn("b", codes.PermissionDenied)
	<-s.Orders()
	if _, err := os.Lstat(path); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v after a withdrawal, want no file", err)
	}
}

func TestProgramIsSignalledOnlyWhenItsFileChanges(t *testing.T) {
	const text = "${countersign:a|url} ${countersign:b|url} ${countersign:a|base64}"
	s, err := parse(Flags{TemplateFiles: templateFile(t, text), OnChange: "signal:HUP"})
	if err != nil {
		t.Fatal(err)
	}
	var log strings.Builder
	s.log = slog.New(slog.NewTextHandler(&log, nil))
	s.folder.Dir, s.folder.Check = t.TempDir(), nil
	for i, step := range []struct {
		state   secrets.State
		signals int // so far
	}{
		{secrets.State{Name: "a", Secret: value("a", "one").Secret}, 0},
		{secrets.State{Name: "b", Secret: value("b", "one").Secret}, 1},
		{secrets.State{Name: "a", Err: identity.ErrDenied}, 2},
		{secrets.State{Name: "b", Secret: value("b", "two").Secret}, 2},
		{secrets.State{Name: "a", Secret: value("a", "two").Secret}, 3},
	} {
		s.folder.Apply(step.state)
		s.syncFiles(t.Context())
		s.react(t.Context())
		if got := len(s.Orders()); got != step.signals {
			t.Fatalf("got %d signals after step %d, want %d", got, i, step.signals)
		}
	}
	if strings.Count(log.String(), "was withdrawn") != 1 {
		t.Errorf("got the log %q, want one warning for the withdrawal", log.String())
	}
}

func TestProgramEndsWithTheLoginInItsTemplate(t *testing.T) {
	login := value("database/a", `{"password":"one"}`)
	login.Secret.ExpiresAt = api.TimeToWire(time.Now().Add(time.Hour))
	s, updates, _, err := start(t,
		Flags{Templates: []string{"A=${countersign:database/a#password|url}"}, OnChange: "warn"}, login)
	if err != nil {
		t.Fatal(err)
	}
	updates <- withdrawn("database/a", codes.PermissionDenied)
	<-s.Stopping()
	if err := s.Close(); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("got %v, want ErrUnavailable", err)
	}
}

func TestProgramIsNotStartedWithoutItsTemplate(t *testing.T) {
	for _, encoding := range []string{"raw", "json", "url"} { // a NUL byte, no text, too large
		_, _, _, err := start(t, Flags{Templates: []string{"A=${countersign:a|" + encoding + "}"}, OnChange: "warn"},
			value("a", "s3cret\xff"+strings.Repeat("\x00", 50000)))
		if !errors.Is(err, identity.ErrInvalid) || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%s: got %v, want ErrInvalid without the value", encoding, err)
		}
	}
}

func TestBadTemplateFlags(t *testing.T) {
	const good = "${countersign:a|url}"
	bad := map[string]Flags{
		"VARIABLE=TEXT":    {Templates: []string{good}},
		"VARIABLE=PATH":    {TemplateFiles: []string{"app.tmpl=CONFIG"}},
		"no such file":     {TemplateFiles: []string{"A=" + filepath.Join(t.TempDir(), "absent")}},
		"line 2":           {TemplateFiles: templateFile(t, "\n${countersign:a}")},
		"two flags":        {TemplateFiles: templateFile(t, good), Env: []string{"a=CONFIG"}},
		"too many secrets": {Templates: []string{"A=" + strings.Repeat(good, 64)}, Env: []string{"b=B"}},
	}
	disk := t.TempDir()
	if memory, _ := durable.OnMemory(disk); !memory {
		bad["tmpfs"] = Flags{TemplateFiles: templateFile(t, good), Dir: disk}
	}
	for want, f := range bad {
		f.OnChange = "warn"
		if _, err := New(f); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want ErrInvalid with %q", err, want)
		}
	}
}
