package server

import (
	"context"
	"fmt"
	"io"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// TestTableIsTheOldRules compares each row with ruleFor, auditRuleFor and the behaviour of readBarrier.
func TestTableIsTheOldRules(t *testing.T) {
	asked := 0
	s := newWorld(t, func(c *Config) { c.Cluster.ReadBarrier = func(context.Context) error { asked++; return io.EOF } }).srv
	methods := map[string]rpc{}
	for _, g := range []*grpc.Server{s.agents, s.guests, s.admin, s.admins, s.candidates} {
		for _, r := range rpcsOf(g) {
			methods[r.method] = r
		}
	}
	if len(methods) != len(calls) {
		t.Errorf("%d methods are served, and there are %d rows", len(methods), len(calls))
	}
	stale := metadata.NewIncomingContext(t.Context(), metadata.Pairs(MetadataStale, "true"))
	for m, served := range methods {
		r := ruleFor(m)
		a, _ := auditRuleFor(m)
		want := row{by: r.by, role: r.role, action: a.action, mode: a.mode, streams: a.streams, on: a.on, with: a.with, after: a.after}
		if r.by == anyone {
			want.limit = asStranger
		}
		asked = 0
		switch {
		case served.streaming:
		case s.readBarrier(stale, m) != nil:
			want.leader = confirmAlways
		case s.readBarrier(t.Context(), m) != nil:
			want.leader = confirmUnlessStale
		case asked > 0:
			want.leader = confirmIfPossible
		}
		if got, want := fmt.Sprintf("%#v", calls[m]), fmt.Sprintf("%#v", want); got != want { // functions by address
			t.Errorf("%s:\n got %s\nwant %s", m, got, want)
		}
	}
	t.Logf("compared %d methods", len(methods))
}
