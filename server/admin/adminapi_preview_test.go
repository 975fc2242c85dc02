package admin_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// A preview says no exactly where the change would, and changes nothing.
func TestPreviewsAreAsTheChanges(t *testing.T) {
	health := []peers.MemberHealth{world.MemberSays("m1", nil), world.MemberSays("m2", nil), world.MemberSays("m3",
		nil)}
	w := world.New(t, func(c *server.Config) {
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) { return health, nil }
	}).Start(t)
	w.RegisterCluster(t)
	a, _ := w.Agent(t, "a1", "node-1")
	conn := world.DialWith(t, w.Socket, insecure.NewCredentials())
	change, preview := adminv1.NewAdminClient(conn), adminv1.NewPreviewClient(conn)
	plain := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:a"}, SpiffeId: "spiffe://example.org/a"})
	boss := w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:b"}, SpiffeId: "spiffe://example.org/b",
		AdminRole: "reader",
	})
	ctx := servertest.Context(t)
	edited := func(e *adminv1.Entry, f func(*adminv1.Entry)) *adminv1.Entry {
		c := proto.CloneOf(e)
		f(c)
		return c
	}
	jwks, _ := w.State.KubeCluster(world.Cluster)
	kube := func(f func(*adminv1.KubeCluster)) *adminv1.KubeCluster {
		k := &adminv1.KubeCluster{
			Name: "c2", Issuer: "https://two", Audience: "countersign", Jwks: jwks.JWKS,
			DefaultId: "/two/{k8s:ns}/{k8s:sa}",
		}
		if f != nil {
			f(k)
		}
		return k
	}
	entry := func(method string, e *adminv1.Entry) [2]func() (*adminv1.PreviewResponse, error) {
		if method == "create" {
			return [2]func() (*adminv1.PreviewResponse, error){
				func() (*adminv1.PreviewResponse, error) { return preview.CreateEntry(ctx, e) },
				func() (*adminv1.PreviewResponse, error) { _, err := change.CreateEntry(ctx, e); return nil, err },
			}
		}
		return [2]func() (*adminv1.PreviewResponse, error){
			func() (*adminv1.PreviewResponse, error) { return preview.UpdateEntry(ctx, e) },
			func() (*adminv1.PreviewResponse, error) { _, err := change.UpdateEntry(ctx, e); return nil, err },
		}
	}
	name := func(n string, p func(context.Context, *adminv1.NameRequest) (*adminv1.PreviewResponse, error),
		c func(context.Context, *adminv1.NameRequest) error) [2]func() (*adminv1.PreviewResponse, error) {
		r := &adminv1.NameRequest{Name: n}
		return [2]func() (*adminv1.PreviewResponse, error){
			func() (*adminv1.PreviewResponse, error) { return p(ctx, r) },
			func() (*adminv1.PreviewResponse, error) { return nil, c(ctx, r) },
		}
	}
	deleteEntry := func(n string) [2]func() (*adminv1.PreviewResponse, error) {
		return name(n, func(ctx context.Context, r *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
			return preview.DeleteEntry(ctx, r)
		},
			func(ctx context.Context, r *adminv1.NameRequest) error {
				_, err := change.DeleteEntry(ctx, r)
				return err
			})
	}
	addKube := func(k *adminv1.KubeCluster) [2]func() (*adminv1.PreviewResponse, error) {
		return [2]func() (*adminv1.PreviewResponse, error){
			func() (*adminv1.PreviewResponse, error) { return preview.AddKubeCluster(ctx, k) },
			func() (*adminv1.PreviewResponse, error) { _, err := change.AddKubeCluster(ctx, k); return nil, err },
		}
	}
	ban := func(n string) [2]func() (*adminv1.PreviewResponse, error) {
		return name(n, func(ctx context.Context, r *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
			return preview.BanAgent(ctx, r)
		},
			func(ctx context.Context, r *adminv1.NameRequest) error { _, err := change.BanAgent(ctx, r); return err })
	}
	evict := func(n string) [2]func() (*adminv1.PreviewResponse, error) {
		return name(n, func(ctx context.Context, r *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
			return preview.EvictAgent(ctx, r)
		},
			func(ctx context.Context, r *adminv1.NameRequest) error {
				_, err := change.EvictAgent(ctx, r)
				return err
			})
	}
	deleteKube := func(n string) [2]func() (*adminv1.PreviewResponse, error) {
		return name(n, func(ctx context.Context, r *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
			return preview.DeleteKubeCluster(ctx, r)
		},
			func(ctx context.Context, r *adminv1.NameRequest) error {
				_, err := change.DeleteKubeCluster(ctx, r)
				return err
			})
	}
	remove := func(n string) [2]func() (*adminv1.PreviewResponse, error) {
		return name(n, func(ctx context.Context, r *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
			return preview.RemoveMember(ctx, r)
		},
			func(ctx context.Context, r *adminv1.NameRequest) error {
				_, err := change.RemoveMember(ctx, r)
				return err
			})
	}
	// In this order: the changes are made.
	for _, row := range []struct {
		what string
		do   [2]func() (*adminv1.PreviewResponse, error)
		says string // by the preview, where the change is made
	}{
		{
			"a new entry",
			entry("create", &adminv1.Entry{
				Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:c"}, SpiffeId: "spiffe://example.org/c",
			}),
			"get spiffe://example.org/c",
		},
		{
			"one with power",
			entry("create", &adminv1.Entry{
				Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:d"}, SpiffeId: "spiffe://example.org/d",
				Admin: true, Downstream: true,
			}), "get the admin role security",
		},
		{
			"one that is there",
			entry("create", &adminv1.Entry{Selectors: []string{"k8s:ns:a"}, SpiffeId: "spiffe://example.org/a"}), "",
		},
		{
			"one with an ID",
			entry("create", &adminv1.Entry{
				Id: "x", Selectors: []string{"k8s:ns:a"}, SpiffeId: "spiffe://example.org/x",
			}), "",
		},
		{"one that is wrong", entry("create", &adminv1.Entry{SpiffeId: "spiffe://example.org/x"}), ""},
		{
			"an update",
			entry("update", edited(plain, func(e *adminv1.Entry) { e.Hint = "h"; e.DnsNames = []string{"a.b"} })),
			"would change: dns_names, hint",
		},
		{"one of before", entry("update", edited(plain, func(e *adminv1.Entry) { e.Hint, e.Revision = "i", 1 })), ""},
		{"of nothing", entry("update", edited(plain, func(e *adminv1.Entry) { e.Id = "none" })), ""},
		{
			"taking power away", entry("update", edited(boss, func(e *adminv1.Entry) { e.AdminRole = "" })),
			"no longer gets the admin role reader",
		},
		{"an end", deleteEntry(plain.Id), "would be deleted"},
		{"an end of nothing", deleteEntry("none"), ""},
		{"a kube cluster", addKube(kube(nil)), "are accepted for the pods"},
		{"again", addKube(kube(nil)), ""},
		{"in its place", addKube(kube(func(k *adminv1.KubeCluster) { k.Replace = true })), "would be replaced"},
		{"one without keys", addKube(kube(func(k *adminv1.KubeCluster) { k.Jwks = []byte("{") })), ""},
		{"the end of one", deleteKube("c2"), "would be removed"},
		{"the end of none", deleteKube("c9"), ""},
		{"a ban", ban(a.ID), "could not attest again"},
		{"a ban of nobody", ban("spiffe://example.org/countersign/agent/join/none"), ""},
		{"an eviction", evict("spiffe://example.org/countersign/agent/join/none"), ""},
		{"of a banned agent", evict(a.ID), ""},
		{"a removal", remove("m3"), "would tolerate"},
		{"one of nobody", remove("m9"), ""},
	} {
		before := w.State.Revision()
		res, perr := row.do[0]()
		if after := w.State.Revision(); after != before {
			t.Errorf("%s: the preview changed the state", row.what)
		}
		_, cerr := row.do[1]()
		if status.Code(perr) != status.Code(cerr) {
			t.Errorf("%s: the preview says %v, the change %v", row.what, perr, cerr)
		}
		if (row.says == "") != (cerr != nil) {
			t.Errorf("%s: %v", row.what, cerr)
		}
		if all := strings.Join(res.GetEffects(), "\n"); !strings.Contains(all, row.says) {
			t.Errorf("%s: %q is not in %q", row.what, row.says, all)
		}
	}
	// It needs the same as the change: see TestOperatorsCannotRise.
	op := adminv1.NewPreviewClient(w.AsConn(t, identity.AdminOperator))
	_, err := op.CreateEntry(ctx, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:z"}, SpiffeId: "spiffe://example.org/z",
		Admin: true,
	})
	servertest.WantCode(t, err, codes.PermissionDenied, "needs the role security")
}

// A preview counts the affected workloads.
func TestPreviewsCountWorkloads(t *testing.T) {
	w := world.New(t).Start(t)
	e := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:a"}, SpiffeId: "spiffe://example.org/a"})
	a, _ := w.Agent(t, "a1", "node-1")
	s, err := w.Services.Push.OpenSession(rpc.Caller{}, a.ID, "test")
	if err != nil {
		t.Fatal(err)
	}
	defer w.Services.Push.RemoveSession(s)
	for i := range uint64(3) {
		if err := w.Services.Push.HandleWatch(s, &nodev1.Watch{Set: []*nodev1.Watch_Workload{{
			Handle: i, Selectors: []string{"k8s:ns:a"},
			Entries: []*nodev1.Watch_EntryRef{{Id: e.Id, Revision: e.Revision}},
		}}}); err != nil {
			t.Fatal(err)
		}
	}
	c := adminv1.NewPreviewClient(world.DialWith(t, w.Socket, insecure.NewCredentials()))
	ctx := servertest.Context(t)
	for what, call := range map[string]func() (*adminv1.PreviewResponse, error){
		"3 running workloads have an SVID from": func() (*adminv1.PreviewResponse, error) {
			return c.DeleteEntry(ctx, &adminv1.NameRequest{Name: e.Id})
		},
		"3 running workloads have these selectors": func() (*adminv1.PreviewResponse, error) {
			return c.CreateEntry(ctx, &adminv1.Entry{
				Selectors: []string{"k8s:ns:a"}, SpiffeId: "spiffe://example.org/other",
			})
		},
		"serves 3 workloads": func() (*adminv1.PreviewResponse, error) {
			return c.EvictAgent(ctx, &adminv1.NameRequest{Name: a.ID})
		},
	} {
		res, err := call()
		if err != nil || !strings.Contains(strings.Join(res.Effects, "\n"), what) {
			t.Errorf("%q: %v, %v", what, res, err)
		}
	}
}
