package dev

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestInvalidSettingsAreNamedByTheirFlags(t *testing.T) {
	for _, c := range []struct {
		edit func(*Domain)
		want []string // the beginning of each line
	}{
		{func(d *Domain) { d.TrustDomain = "a b" }, []string{`--trust-domain "a b": expected`}},
		{func(d *Domain) { d.Listen = "127.0.0.1:70000" }, []string{`--listen "127.0.0.1:70000"`}},
		{func(d *Domain) { d.Health = ":1" }, []string{`--health ":1" has no host`}},
		{func(d *Domain) { d.AgentHealth = ":1" }, []string{`--agent-health ":1" has no host`}},
		{func(d *Domain) { d.AgentSocket = "socket" }, []string{`--agent-socket "socket": expected`}},
		{func(d *Domain) { d.LogLevel = "line 1: socket" }, []string{`--log "line 1: socket": expected`}},
		{func(d *Domain) { d.TrustDomain, d.LogLevel = "a b", "loud" }, []string{"--trust-domain ", "--log "}},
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
		if !errors.Is(err, identity.ErrInvalid) {
			t.Fatalf("got the error %v, want invalid input with %q", err, c.want)
		}
		lines := strings.Split(strings.TrimPrefix(err.Error(), identity.ErrInvalid.Error()+": "), "\n")
		if !slices.EqualFunc(lines, c.want, strings.HasPrefix) {
			t.Errorf("got the lines %q, want lines that begin with %q", lines, c.want)
		}
	}
}
