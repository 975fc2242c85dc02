package directory

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	corev1 "k8s.io/api/core/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
)

type admitAll struct{}

func (admitAll) LiveAgent(rpc.Caller) (*identity.Agent, error) { return nil, nil }

// start runs a Service inside a synctest bubble. running counts its mirrors.
func start(t *testing.T, eager string,
	mirror func(cluster string, to kube.Mirror)) (_ *Service, _ *world, running *atomic.Int64) {
	w, running := emptyWorld(t), new(atomic.Int64)
	w.clusters = []identity.KubeCluster{{Name: "far", Kubeconfig: "a"}, {Name: "main", Kubeconfig: "b"},
		{Name: "offline"}}
	w.mirror = func(ctx context.Context, cluster string, to kube.Mirror) {
		running.Add(1)
		defer running.Add(-1)
		mirror(cluster, to)
		<-ctx.Done()
	}
	cfg := *w.cfg
	cfg.MeshCluster, cfg.Access, cfg.Now = eager, admitAll{}, time.Now
	s := New(cfg)
	go s.Run(t.Context())
	synctest.Wait()
	return s, w, running
}

type listStream struct {
	grpc.ServerStream
	ctx        context.Context
	gaps       []string
	namespaces []*adminv1.MeshNamespace
}

func (l *listStream) Context() context.Context { return l.ctx }

func (l *listStream) Send(r *adminv1.ListMeshResponse) error {
	if l.gaps = append(l.gaps, r.Gaps...); r.Namespace != nil {
		l.namespaces = append(l.namespaces, r.Namespace)
	}
	return nil
}

func listMesh(t *testing.T, s *Service, cluster, namespace string) *listStream {
	t.Helper()
	l := &listStream{ctx: t.Context()}
	if err := s.ListMesh(&adminv1.ListMeshRequest{Cluster: cluster, Namespace: namespace}, l); err != nil {
		t.Fatal(err)
	}
	return l
}

func TestViewsRunOnlyWhileNeeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w, running := start(t, "main", func(_ string, to kube.Mirror) { load(to) })
		want := func(n int64) {
			t.Helper()
			if synctest.Wait(); running.Load() != n {
				t.Fatalf("%d mirrors, want %d", running.Load(), n)
			}
		}
		want(1)
		listMesh(t, s, "", "")
		want(2)
		time.Sleep(idleTime)
		want(1)
		w.clusters = nil
		s.Apply([]identity.Change{{KubeCluster: "main"}})
		want(0)
	})
}

func TestGaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _, _ := start(t, "", func(cluster string, to kube.Mirror) {
			if cluster == "main" {
				load(to)
				to.Watching(kube.Services, errors.New("allow watch on services"))
			}
		})
		listMesh(t, s, "", "")
		for cluster, want := range map[string]string{
			"far": "still being loaded", "offline": "no kubeconfig",
			"main": `out of date: allow watch on services Kubernetes cluster "main" has no namespace "shop"`,
		} {
			if got := fmt.Sprint(listMesh(t, s, cluster, "shop").gaps); !strings.Contains(got, want) {
				t.Errorf("%s: %s, want %q", cluster, got, want)
			}
		}
		var report checks.Report
		if s.Examine(t.Context(), &report); len(report.Findings) != 2 {
			t.Errorf("findings: %v", report.Findings)
		}
		if err := s.ListMesh(&adminv1.ListMeshRequest{Cluster: "x"}, nil); !errors.Is(err, identity.ErrNotFound) {
			t.Errorf("an unknown cluster: %v", err)
		}
	})
}

type silentAgent struct {
	grpc.BidiStreamingServer[meshv1.ResolveRequest, meshv1.ResolveResponse]
	ctx context.Context
}

func (a silentAgent) Context() context.Context { return a.ctx }

func (a silentAgent) Send(*meshv1.ResolveResponse) error { return nil }

func (a silentAgent) Recv() (*meshv1.ResolveRequest, error) {
	<-a.ctx.Done()
	return nil, a.ctx.Err()
}

func TestViewSaysWhyItIsNotCurrent(t *testing.T) {
	w := emptyWorld(t)
	for _, step := range []struct {
		do   func()
		want string
	}{
		{func() { w.Watching(kube.Pods, nil) }, "the member is still loading"},
		{func() { load(w.view) }, "."},
		{func() { w.Watching(kube.Pods, errors.New("private")) }, "the member has lost its watch"},
		{func() { w.Watching(kube.Pods, fmt.Errorf("private: %w", errcode.ErrJoinLapsed)) }, "the join has lapsed"},
		{func() { w.Watching(kube.Pods, nil); w.setReady(false) }, "the member is not ready"},
		{func() { w.setReady(true) }, "."},
	} {
		changed, _ := w.Cause()
		step.do()
		<-changed
		got := ""
		if _, problem := w.Cause(); problem != nil {
			got = problem.Error()
		}
		if !strings.HasPrefix(got+".", step.want) || strings.Contains(got, "private") {
			t.Errorf("%q, want %q", got, step.want)
		}
	}
}

func TestViewReportsALapseToOldAndNewAgents(t *testing.T) {
	w := emptyWorld(t)
	w.Watching(kube.Pods, errcode.ErrJoinLapsed)
	_, problem := w.Cause()
	if !errors.Is(problem, errcode.ErrJoinLapsed) {
		t.Fatalf("got the problem %v, want a lapse", problem)
	}
	oldtext.JoinLapsed.Check(t, problem.Error())
}

func TestOnlyALapseKeepsTheStreamOfAnUnlistedCluster(t *testing.T) {
	for fault, wantOpen := range map[error]bool{errcode.ErrJoinLapsed: true, errors.New("forbidden"): false} {
		synctest.Test(t, func(t *testing.T) {
			s, _, _ := start(t, "", func(_ string, to kube.Mirror) { to.Watching(kube.Pods, fault) })
			ctx := rpc.WithCall(t.Context(), rpc.Call{
				Caller: rpc.Caller{Expires: time.Now().Add(time.Hour)},
				Agent:  &identity.Agent{ID: "a", KubeCluster: "main"},
			})
			ended := make(chan error, 1)
			go func() { ended <- s.Resolve(silentAgent{ctx: ctx}) }()
			time.Sleep(time.Minute)
			if open := len(ended) == 0; open != wantOpen {
				t.Errorf("with the fault %q, the stream is open: %t, want %t", fault, open, wantOpen)
			}
		})
	}
}

func TestStreamsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w, _ := start(t, "", func(_ string, to kube.Mirror) { load(to) })
		ended := make(chan error)
		open := func() {
			ctx := rpc.WithCall(t.Context(), rpc.Call{
				Caller: rpc.Caller{Expires: time.Now().Add(time.Hour)},
				Agent:  &identity.Agent{ID: "a", KubeCluster: "main"},
			})
			go func() { ended <- s.Resolve(silentAgent{ctx: ctx}) }()
			synctest.Wait()
		}
		want := func(want error) {
			t.Helper()
			if err := <-ended; !errors.Is(err, want) {
				t.Errorf("%v, want %v", err, want)
			}
		}
		for range maxStreams + 1 {
			open()
		}
		want(identity.ErrExhausted)
		for range maxStreams {
			want(identity.ErrUnauthenticated) // with the SVID
		}
		open()
		w.clusters = []identity.KubeCluster{{Name: "main", Kubeconfig: "another"}}
		s.Apply([]identity.Change{{KubeCluster: "main"}})
		want(identity.ErrUnavailable)
	})
}

func TestListMesh(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		web := ownedBy("StatefulSet", "web")
		s, _, _ := start(t, "", func(_ string, to kube.Mirror) {
			load(to, namespaceOf("shop", mesh.Strict), namespaceOf("bank", ""), podOf("db-0", "", foreign, plain),
				podOf("web-0", "10.1.0.1", web), podOf("web-1", "", web, plain), podOf("web-2", "", web, onHost),
				podOf("web-3", "", web, plain, func(p *corev1.Pod) { p.Spec.OS = &corev1.PodOS{Name: corev1.Windows} }),
				podOf("web-4", "", web, plain, func(p *corev1.Pod) {
					p.Annotations = map[string]string{mesh.AnnotationInject: "false"}
				}),
				serviceOf("web", "10.96.0.1"), exportOf("web"), exportOf("gone"),
				importOf(func(s *corev1.Service) { s.Name = "db" }))
		})
		want := func(got any, words ...string) {
			t.Helper()
			for _, word := range words {
				if text := fmt.Sprint(got); !strings.Contains(text, word) {
					t.Errorf("no %q in %s", word, text)
				}
			}
		}
		l := listMesh(t, s, "main", "")
		if len(l.gaps) > 0 || len(l.namespaces) != 1 || len(l.namespaces[0].Services) != 3 {
			t.Fatalf("%v, %v", l.gaps, l.namespaces)
		}
		shop := l.namespaces[0]
		want(shop.Workloads, `ids:"web"`, "pods:5", "skip_inbound:9090", "Restart the pod", "hostNetwork", "Windows",
			"opts out")
		want(shop.Services[0], "db.data at gw.far.org:443")
		want(shop.Services[1], "no such Service")
		want(shop.Services[2], `workloads:"web"`, "pods:5", "meshed:1", "exported:true", "not every endpoint")
		want(listMesh(t, s, "main", "bank").namespaces, "not labelled")
	})
}
