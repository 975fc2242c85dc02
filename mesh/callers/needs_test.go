package callers

import (
	"slices"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

func TestWhoNeedsAnIntention(t *testing.T) {
	const id = "spiffe://example.org/ns/shop/sa/web"
	type world struct {
		shop *adminv1.MeshNamespace
		web  *adminv1.MeshWorkload
		call *identity.Flow
	}
	noProxy := []*adminv1.MeshWorkload_Unmeshed{{Count: 1}}
	for name, c := range map[string]struct {
		change func(world)
		want   []string
	}{
		"a caller with the proxy":  {func(world) {}, []string{id}},
		"its next pod gets one":    {func(w world) { w.web.Unmeshed, w.web.Joining = noProxy, 1 }, []string{id}},
		"it stays without one":     {func(w world) { w.web.Unmeshed = noProxy }, nil},
		"it may skip the port":     {func(w world) { w.web.SkipOutbound = []uint32{80} }, []string{id}},
		"it has two IDs":           {func(w world) { w.web.Ids = []string{id, id + "2"} }, []string{id, id + "2"}},
		"its ID is not valid":      {func(w world) { w.web.Ids = []string{id + "\n- x"} }, []string{""}},
		"an unknown caller":        {func(w world) { w.shop.Workloads = nil }, []string{""}},
		"unknown, and unlabelled":  {func(w world) { w.shop.Workloads, w.shop.Label = nil, "" }, nil},
		"outside the user's scope": {func(w world) { w.call.Peer = "bank/web" }, []string{""}},
		"an address":               {func(w world) { w.call.Peer = "192.0.2.1" }, nil},
		"a denied call":            {func(w world) { w.call.Denied = true }, nil},
		"an outside destination":   {func(w world) { w.call.Kind = identity.TrafficOutside }, nil},
		"a finished Job": {
			func(w world) { w.shop.Workloads, w.shop.Finished = nil, w.shop.Workloads }, []string{id},
		},
	} {
		web := &adminv1.MeshWorkload{Name: "web", Ids: []string{id}, Pods: 1}
		shop := &adminv1.MeshNamespace{Name: "shop", Label: mesh.Permissive, Workloads: []*adminv1.MeshWorkload{web}}
		call := identity.Flow{Peer: "shop/web", To: "spiffe://example.org/api", Port: 80}
		c.change(world{shop, web, &call})
		var got []string
		index := NewIndex([]*adminv1.MeshNamespace{shop})
		for _, n := range index.Needs([]identity.Traffic{{Flow: call}, {Flow: call}}) {
			got = append(got, n.From)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: intentions are needed from %q, want %q", name, got, c.want)
		}
	}
}
