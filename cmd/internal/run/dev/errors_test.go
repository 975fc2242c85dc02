package dev

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

func TestInvalidSettingsAreNamedByTheirFlags(t *testing.T) {
	for _, c := range []struct {
		edit func(*Domain)
		want string // the beginning of the problem
	}{
		{func(d *Domain) { d.TrustDomain = "a b" }, `--trust-domain "a b": expected`},
		{func(d *Domain) { d.Listen = "127.0.0.1:70000" }, `--listen "127.0.0.1:70000"`},
		{func(d *Domain) { d.Health = ":1" }, `--health ":1" has no host`},
		{func(d *Domain) { d.AgentHealth = ":1" }, `--agent-health ":1" has no host`},
		{func(d *Domain) { d.AgentSocket = "socket" }, `--agent-socket "socket": expected`},
		{func(d *Domain) { d.LogLevel = "line 1: socket" }, `--log "line 1: socket": expected`},
		{func(d *Domain) { d.TrustDomain, d.LogLevel = "a b", "loud" }, "--trust-domain "},
	} {
		d := &Domain{
			Dir: "/dev-data", TrustDomain: DefaultTrustDomain, LogLevel: "error",
			Listen: DefaultListen, Health: DefaultHealth, AgentHealth: DefaultAgentHealth,
		}
		if _, _, err := d.configure(); err != nil {
			t.Fatalf("the defaults: got the error %v, want none", err)
		}

		c.edit(d)
		_, _, err := d.configure()
		want := identity.ErrInvalid.Error() + ": " + c.want
		if !errors.Is(err, identity.ErrInvalid) || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("got the error %v, want one that begins with %q", err, want)
		}
	}
}

func TestFailedRestartKeepsItsRemedy(t *testing.T) {
	d := &Domain{Dir: t.TempDir()}
	key := filepath.Join(d.Dir, "kek")
	if err := errors.Join(os.WriteFile(key, nil, 0o600), os.Chmod(key, 0o644)); err != nil {
		t.Fatal(err)
	}
	_, loose := durable.ReadPrivateFile(key, 1)
	if got := d.explainRestart(loose).Error(); !strings.Contains(got, "chmod") || strings.Contains(got, d.startOver()) {
		t.Errorf("for a loose mode got %q, want chmod and no advice to delete the CA", got)
	}

	damaged := errors.New("the file is damaged. Restore it")
	if got := d.explainRestart(damaged); !errors.Is(got, damaged) || !strings.HasSuffix(got.Error(), d.startOver()) {
		t.Errorf("for damaged data got %q, want the cause and the advice to start over", got)
	}
}
