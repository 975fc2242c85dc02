package world

import (
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

// NewUpperCluster starts a member that downstream clusters can connect to.
func NewUpperCluster(t *testing.T, edits ...func(*server.Config)) *World {
	t.Helper()
	var w *World
	w = NewOn(t, rpc.ListenConfig{
		Downstream: func(id spiffeid.ID) bool { _, ok := w.State.Downstream(id.String()); return ok },
	}, edits...)
	return w.Start(t)
}

func (w *World) DownstreamEntry(t *testing.T, path string, edits ...func(*adminv1.Entry)) *adminv1.Entry {
	t.Helper()
	e := &adminv1.Entry{
		Selectors:  []string{"k8s:cluster:" + Cluster, "k8s:ns:ca", "k8s:sa:" + strings.Trim(path, "/")},
		SpiffeId:   "spiffe://example.org" + path,
		Downstream: true,
	}
	for _, f := range edits {
		f(e)
	}
	return w.CreateEntry(t, e)
}

// NewUpperWorld returns a member that gets its authorities from a fake upstream.
func NewUpperWorld(t *testing.T, edits ...func(*server.Config)) (*World, *servertest.Upstream) {
	t.Helper()
	u := servertest.NewUpstream(t)
	w := New(t, append([]func(*server.Config){func(c *server.Config) { c.Authority.Upstream = u }}, edits...)...)
	u.Now = w.Config.Now
	return w, u
}
