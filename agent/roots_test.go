package agent

import (
	"context"
	"errors"
	"testing"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/identity"
)

// TestPublishedRoots: the file is read at each first contact, so that a renewed one counts without a restart.
func TestPublishedRoots(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	c.grant("pod", web())
	other := agenttest.NewCA()
	var roots [][]byte
	var fault error
	read := 0
	cfg := c.direct("pod")
	cfg.Pin = ""
	cfg.Roots = func() ([][]byte, error) { read++; return roots, fault }
	for _, row := range []struct {
		name  string
		roots [][]byte
		fault error
		good  bool
	}{
		{"another cluster's", [][]byte{other.Root.Raw}, nil, false},
		{"none", nil, nil, false},
		{"damaged", [][]byte{[]byte("x")}, nil, false},
		{"a leaf", [][]byte{c.ca.Leaf(web().id, agenttest.NewKey().Public(), wait, nil)}, nil, false},
		{"unreadable", [][]byte{c.ca.Root.Raw}, errors.New("no such file"), false},
		{"renewed, with both", [][]byte{other.Root.Raw, c.ca.Root.Raw}, nil, true},
	} {
		roots, fault = row.roots, row.fault
		u, err := Direct(t.Context(), cfg)
		if row.good != (err == nil) || row.good != (u != nil) {
			t.Errorf("%s: %v, %v", row.name, u, err)
		}
		if !row.good && asked(c, "pod") != 0 {
			t.Fatalf("%s: a member that was not verified was shown the token", row.name)
		}
	}
	if read < 5 {
		t.Errorf("read %d times", read)
	}
}

// TestAgentByPublishedRoots: an agent without a pin attests by them, and its state outlives a restart as long as what
// is published shares a root with it.
func TestAgentByPublishedRoots(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	cfg := c.config()
	cfg.Pin = ""
	cfg.Roots = func() ([][]byte, error) { return [][]byte{c.ca.Root.Raw}, nil }
	a, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), wait)
	defer cancel()
	if err := a.attest(ctx, link.AttemptTimeout); err != nil {
		t.Fatal(err)
	}
	first := a.anchor()
	next := agenttest.NewCA()
	a.cfg.Roots = func() ([][]byte, error) { return [][]byte{c.ca.Root.Raw, next.Root.Raw}, nil }
	if a.anchor() == first || !a.vouched(a.bundles.Load()) {
		t.Error("a rotation that has begun undoes what the agent knows")
	}
	a.cfg.Roots = func() ([][]byte, error) { return [][]byte{next.Root.Raw}, nil }
	if a.vouched(a.bundles.Load()) {
		t.Error("another cluster's roots vouch for it")
	}
	a.cfg.Roots = func() ([][]byte, error) { return [][]byte{c.ca.Root.Raw}, errors.New("gone") }
	if a.vouched(a.bundles.Load()) {
		t.Error("what cannot be read vouches for it")
	}
	cfg.Roots = nil
	if _, err := New(cfg); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("nothing to verify members by: %v", err)
	}
}
