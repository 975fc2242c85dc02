package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store"
)

func TestJoinByPod(t *testing.T) {
	f := &world.FakeHome{}
	w := world.New(t, f.At()).Start(t)
	ctx := servertest.Context(t)
	c := memberv1.NewMemberClient(w.Dial(t, nil))
	req := func(token, id string) *memberv1.JoinRequest {
		return &memberv1.JoinRequest{PodToken: token, Id: id, Address: "sts-1.svc:8443", Level: store.Level}
	}
	_, err := c.Join(ctx, req("bad", "sts-1"))
	servertest.WantCode(t, err, codes.Unauthenticated, "verifying the pod's token", "see the member's log")
	if strings.Contains(err.Error(), "the secret reason") || !strings.Contains(w.Log.String(), "the secret reason") {
		t.Errorf("a stranger is told too much, or the log too little: %v", err)
	}
	_, err = c.Join(ctx, req("good for sts-2", "sts-1"))
	servertest.WantCode(t, err, codes.PermissionDenied, "pod sts-2 asks to be sts-1")
	both := req("good for sts-1", "sts-1")
	both.Secret = "x"
	_, err = c.Join(ctx, both)
	servertest.WantCode(t, err, codes.InvalidArgument, "Send only one")
	old := req("good for sts-1", "sts-1")
	old.Level = 1
	_, err = c.Join(ctx, old)
	servertest.WantCode(t, err, codes.FailedPrecondition, "level")
	f.Set(func() { f.Down = fmt.Errorf("%w: the API server at secret.host", identity.ErrUnavailable) })
	_, err = c.Join(ctx, req("good for sts-1", "sts-1"))
	servertest.WantCode(t, err, codes.Unavailable)
	if strings.Contains(err.Error(), "secret.host") {
		t.Errorf("a stranger is told where the API server is: %v", err)
	}
	f.Set(func() { f.Down = nil })
	if len(w.Added) != 0 || len(w.Audit.Find(audit.JoinMember, audit.OK)) != 0 ||
		len(w.Audit.Find(audit.JoinMember, audit.Attempted)) != 0 {
		t.Fatal("somebody was admitted")
	}

	resp, err := c.Join(ctx, req("good for sts-1", "sts-1"))
	if err != nil || string(resp.Keyring) != "the keyring" {
		t.Fatalf("%v, %v", resp, err)
	}
	if m := <-w.Added; m.ID != "sts-1" || m.Address != "sts-1.svc:8443" {
		t.Fatalf("added %v", m)
	}
	events := w.Audit.Find(audit.JoinMember, audit.OK)
	if len(events) != 1 || events[0].Details.Get("pod") != "ns/sts-1" ||
		events[0].Details.Get("pod_uid") != "uid-of-sts-1" || events[0].Details.Get("account") != "countersign" {
		t.Fatalf("recorded: %+v", events)
	}
	// After an interrupted join the pod has no vote and may retry. At another address, or once it votes, a blank volume
	// is refused.
	if _, err := c.Join(ctx, req("good for sts-1", "sts-1")); err != nil {
		t.Errorf("again: %v", err)
	}
	<-w.Added
	moved := req("good for sts-1", "sts-1")
	moved.Address = "elsewhere:8443"
	_, err = c.Join(ctx, moved)
	servertest.WantCode(t, err, codes.AlreadyExists)
	w.Promoted.Store(true)
	_, err = c.Join(ctx, req("good for sts-1", "sts-1"))
	servertest.WantCode(t, err, codes.AlreadyExists, "countersign cluster remove sts-1", "volume is empty")
	if len(w.Added) != 0 {
		t.Error("a member that votes was admitted again")
	}
	if text := w.Audit.Text() + w.Log.String(); strings.Contains(text, "good for sts-1") {
		t.Error("a token is in the log or the records")
	}
}

// TestJoinByPodIsOff: without a StatefulSet, a pod's token is refused without asking the API server.
func TestJoinByPodIsOff(t *testing.T) {
	f := &world.FakeHome{}
	for name, edit := range map[string]func(*server.Config){
		"no kube cluster": func(*server.Config) {}, "no StatefulSet": f.At(func(h *owncluster.Settings) {
			h.Forms = false
		}),
	} {
		t.Run(name, func(t *testing.T) {
			w := world.New(t, edit).Start(t)
			_, err := memberv1.NewMemberClient(w.Dial(t, nil)).Join(servertest.Context(t),
				&memberv1.JoinRequest{PodToken: "good for sts-1", Id: "sts-1", Address: "a:1", Level: store.Level})
			servertest.WantCode(t, err, codes.FailedPrecondition, "kubernetes.stateful_set")
			if len(w.Added) != 0 || f.Asked != 0 {
				t.Error("it was admitted, or asked about")
			}
		})
	}
}

// TestClaim: a member that bootstraps a cluster serves no caller until the ConfigMap is known to be its own.
func TestClaim(t *testing.T) {
	f := &world.FakeHome{Down: fmt.Errorf("%w: the API server sleeps", identity.ErrUnavailable)}
	var claimed atomic.Bool
	w := world.New(t, f.At(func(h *owncluster.Settings) {
		h.Unclaimed = func() bool { return !claimed.Load() }
		h.Claim = func() error { claimed.Store(true); return nil }
		h.Rival = func(err error) { t.Errorf("no rival, and yet: %v", err) }
	}))
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- w.Server.RunLeader(ctx) }()
	// The API server is down after the cluster was begun, as after a crash between the two.
	servertest.Eventually(t, "it says why it waits", func() bool {
		err := w.Services.OwnCluster.CheckClaimed()
		return err != nil && strings.Contains(err.Error(), "sleeps")
	})
	if f.Created != 0 || claimed.Load() {
		t.Fatal("it claimed")
	}
	f.Set(func() { f.Down = nil })
	servertest.Eventually(t, "it claims", claimed.Load)
	if err := w.Services.OwnCluster.CheckClaimed(); err != nil {
		t.Error(err)
	}
	f.Mu.Lock()
	if f.Created != 1 || f.Published.TrustDomain != "example.org" ||
		!strings.Contains(f.Published.Data[kube.BundlePEM], "CERTIFICATE") {
		t.Errorf("published %+v", f.Published)
	}
	f.Mu.Unlock()
	cancel()
	<-done
}

// TestRival: another cluster's ConfigMap stops a member that has just bootstrapped, and degrades any other member.
func TestRival(t *testing.T) {
	other := world.New(t).Start(t)
	data, err := world.PEMData(other.State.Bundle())
	if err != nil {
		t.Fatal(err)
	}
	for name, published := range map[string]*kube.PublishedBundle{
		"another cluster's":      {TrustDomain: "example.org", Data: data},
		"another trust domain's": {TrustDomain: "other.org"},
		"empty":                  {},
	} {
		for _, unclaimed := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, unclaimed %v", name, unclaimed), func(t *testing.T) {
				f := &world.FakeHome{Published: published}
				rival := make(chan error, 100)
				w := world.New(t, f.At(func(h *owncluster.Settings) {
					h.Unclaimed = func() bool { return unclaimed }
					h.Claim = func() error { return errors.New("it claimed") }
					h.Rival = func(err error) { rival <- err }
				}))
				ctx, cancel := context.WithCancel(context.Background())
				done := make(chan error, 1)
				go func() { done <- w.Server.RunLeader(ctx) }()
				defer func() { cancel(); <-done }()
				if !unclaimed {
					servertest.Eventually(t, "operators are told", func() bool {
						return strings.Contains(strings.Join(w.Server.Degraded(), " "), "ns/countersign-bundle")
					})
					if len(rival) != 0 || w.Services.OwnCluster.CheckClaimed() != nil {
						t.Error("a cluster that serves was ended")
					}
					return
				}
				if err := <-rival; !errors.Is(err, identity.ErrExists) ||
					!strings.Contains(err.Error(), "kubectl -n ns delete configmap countersign-bundle") {
					t.Errorf("%v", err)
				}
				if w.Services.OwnCluster.CheckClaimed() == nil {
					t.Error("it serves")
				}
			})
		}
	}
}

func TestRegisterHome(t *testing.T) {
	f := &world.FakeHome{}
	w := world.New(t, f.At()).Start(t)
	servertest.Eventually(t, "the kube cluster is registered", func() bool {
		_, ok := w.State.KubeCluster("main")
		return ok
	})
	k, _ := w.State.KubeCluster("main")
	if k.Issuer != world.Issuer || k.Audience != "countersign" || !k.TokenReview || k.Kubeconfig != "in-cluster" ||
		k.DefaultID != identity.DefaultKubeID || strings.Join(k.AgentAccounts, " ") != "ns/countersign-agent" {
		t.Errorf("registered: %+v", k)
	}
	servertest.Eventually(t, "it is recorded", func() bool {
		return len(w.Audit.Find("admin.add_kube_cluster", audit.OK)) > 0
	})
	for _, outcome := range []audit.Outcome{audit.Attempted, audit.OK} {
		if e := w.Audit.Find("admin.add_kube_cluster", outcome); len(e) != 1 || e[0].Who.Kind != "self" ||
			e[0].Subjects[0] != "main" {
			t.Errorf("%s: %+v", outcome, e)
		}
	}
}

// TestRegisterHomeAudience: the members' own registration has the audience that is configured.
func TestRegisterHomeAudience(t *testing.T) {
	w := world.New(t, (&world.FakeHome{}).At(func(h *owncluster.Settings) { h.Audience = "ids" })).Start(t)
	servertest.Eventually(t, "the kube cluster is registered", func() bool {
		k, ok := w.State.KubeCluster("main")
		return ok && k.Audience == "ids"
	})
}

// TestHomeDefaultID: only an explicit none takes the default ID from a cluster that is registered already.
func TestHomeDefaultID(t *testing.T) {
	for name, c := range map[string]struct {
		setting               string
		likeSPIRE, registered bool
		want, trouble         string
	}{
		"none":                 {setting: "none"},
		"SPIRE":                {likeSPIRE: true},
		"SPIRE and a template": {setting: "/a/{k8s:ns}", likeSPIRE: true, want: "/a/{k8s:ns}"},
		"none, later":          {setting: "none", registered: true},
		"SPIRE, later":         {likeSPIRE: true, registered: true, want: "/old", trouble: "members.defaultID"},
	} {
		t.Run(name, func(t *testing.T) {
			w := world.New(t, (&world.FakeHome{}).At(func(h *owncluster.Settings) {
				h.DefaultID, h.LikeSPIRE = c.setting, c.likeSPIRE
			}))
			old := identity.KubeCluster{
				Name: "main", Issuer: "https://mine", Audience: "mine", JWKSURL: "https://mine/keys", DefaultID: "/old",
			}
			if c.registered {
				if _, err := w.State.PutKubeCluster(context.Background(), old, false); err != nil {
					t.Fatal(err)
				}
			}
			w.Start(t)
			servertest.Eventually(t, "the default ID is as wanted", func() bool {
				k, ok := w.State.KubeCluster("main")
				return ok && k.DefaultID == c.want && (!c.registered || k.JWKSURL == old.JWKSURL) &&
					strings.Contains(w.Log.String(), c.trouble)
			})
		})
	}
}

// TestRegisterHomeLeavesAlone: an operator's registration stays, and the log names what it lacks.
func TestRegisterHomeLeavesAlone(t *testing.T) {
	f := &world.FakeHome{}
	w := world.New(t, f.At())
	mine := identity.KubeCluster{Name: "main", Issuer: "https://mine", Audience: "mine", JWKSURL: "https://mine/keys"}
	if _, err := w.State.PutKubeCluster(context.Background(), mine, false); err != nil {
		t.Fatal(err)
	}
	w.Start(t)
	servertest.Eventually(t, "what is missing is said", func() bool {
		return strings.Contains(w.Log.String(), "kube add with --replace --agent-account") &&
			strings.Contains(w.Log.String(), "ns/countersign-agent")
	})
	if k, _ := w.State.KubeCluster("main"); k.Issuer != "https://mine" || k.TokenReview || len(k.AgentAccounts) != 0 {
		t.Errorf("changed: %+v", k)
	}
	if n := len(w.Audit.Find("admin.add_kube_cluster", audit.Attempted)); n != 0 {
		t.Errorf("%d attempts", n)
	}
}

// TestRegisterHomeNeedsItsRecord: the registration fails without an audit record, as an operator's would.
func TestRegisterHomeNeedsItsRecord(t *testing.T) {
	w := world.New(t, (&world.FakeHome{}).At())
	w.Audit.Set(func() { w.Audit.Deaf = servertest.ErrAuditDown })
	if err := w.Services.OwnCluster.Register(context.Background()); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("%v", err)
	}
	if _, ok := w.State.KubeCluster("main"); ok {
		t.Error("registered without a record")
	}
	// If another cluster has the usual default ID, an operator must decide.
	w.Audit.Set(func() { w.Audit.Deaf = nil })
	if _, err := w.State.PutKubeCluster(context.Background(), identity.KubeCluster{
		Name: "east", Issuer: "https://east", Audience: "x", JWKSURL: "https://east/keys",
		DefaultID: identity.DefaultKubeID,
	}, false); err != nil {
		t.Fatal(err)
	}
	if err := w.Services.OwnCluster.Register(context.Background()); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("%v", err)
	}
	if e := w.Audit.Find("admin.add_kube_cluster", audit.Refused); len(e) != 1 {
		t.Errorf("recorded: %+v", e)
	}
}
