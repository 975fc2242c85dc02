//go:build integration

package kube

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/internal/task/retry"
)

// onOwnNode starts a node that has the working tree's images, with the tag "it", and the given ones.
func onOwnNode(t *testing.T, images ...node.Image) (*harness.Play, *harness.Terminal) {
	t.Helper()
	harness.NeedRoot(t)
	images = append(images, node.Installation{Programs: harness.Built(t, harness.BuildStatic)}.Images()...)

	n, err := harness.StartNode()
	if err != nil {
		t.Fatalf("starting the node: %v", err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 25*time.Minute)
	p := &harness.Play{Stage: &harness.Stage{N: n}, T: t, Ctx: ctx, NS: "default"}
	t.Cleanup(func() {
		defer cancel()
		if t.Failed() {
			t.Log(p.Explain(ctx, errors.New("what the product wrote")))
		}
		if err := n.Close(); err != nil {
			t.Errorf("stopping the node: %v", err)
		}
	})
	if err := n.Build(ctx, images...); err != nil {
		t.Fatalf("preparing the images: %v", err)
	}
	return p, p.Terminal()
}

// onLastRelease is onOwnNode with the last release, which Helm has installed from that release's chart.
func onLastRelease(t *testing.T) (*harness.Play, *harness.Terminal) {
	t.Helper()
	harness.NeedRoot(t)
	images := node.Installation{Programs: harness.BuildRelease(t, harness.LastCommit)}.Images()
	for i := range images {
		images[i].Name = strings.TrimSuffix(images[i].Name, ":it") + ":released"
	}
	p, m := onOwnNode(t, images...)
	if err := p.N.Volumes(p.Ctx, members); err != nil {
		t.Fatalf("preparing the members' volumes: %v", err)
	}

	chart := filepath.Join(harness.SourceOf(t, harness.LastCommit), "deploy", "chart")
	install := strings.NewReplacer("deploy/chart", chart, "example.org", harness.KubeDomain, useSealSecret, "")
	m.OK(install.Replace(documented(t, installGuide, "helm install countersign deploy/")) +
		" --set image.tag=released,members.antiAffinity=preferred")
	rolled(p, "the installation")
	return p, m
}

// upgradeFromLastRelease returns the guide's command for an upgrade to a tag, with the flag of the upgrade notes.
func upgradeFromLastRelease(t *testing.T, tag string) string {
	t.Helper()
	return strings.Replace(documented(t, upgradeGuide, "helm upgrade countersign"), "VERSION", tag, 1) + " " +
		inline(t, "reference/upgrade-notes.md", "--set seal.onVolume")
}

// fetcher is a pod with a CSI volume that fetches one kind of SVID all the time.
type fetcher struct {
	*harness.RunningPod
	checked int // the events before this one belong to an earlier step
}

func startFetcher(p *harness.Play, kind string) *fetcher {
	p.T.Helper()
	p.Account(kind)
	pod := p.Start(kind, p.PodManifest(kind, kind, harness.Volume, harness.VolumeMounts, "", "/pod", "fetch", kind))
	pod.Identity()
	return &fetcher{RunningPod: pod}
}

// failuresAfterRestart waits until the agent has been away and has then answered many fetches. It returns the fetches
// that failed after the socket was back.
func (f *fetcher) failuresAfterRestart() (failed []harness.Glimpse) {
	f.P.T.Helper()
	const enough = 50
	isAway := func(g harness.Glimpse) bool { return g.Event == "away" }
	isBack := func(g harness.Glimpse) bool { return !isAway(g) }
	from := func(events []harness.Glimpse, first func(harness.Glimpse) bool) []harness.Glimpse {
		if i := slices.IndexFunc(events, first); i >= 0 {
			return events[i:]
		}
		return nil
	}

	// The kubelet may take two minutes to send a token, which is all that Output.Wait allows.
	ctx, cancel := context.WithTimeout(f.P.Ctx, 5*time.Minute)
	defer cancel()
	for {
		events := f.Seen()
		since := from(from(events[f.checked:], isAway), isBack)
		failed = slices.DeleteFunc(slices.Clone(since), func(g harness.Glimpse) bool { return g.Event == "svid" })
		if len(since)-len(failed) >= enough {
			f.checked = len(events)
			return failed
		}
		if !retry.Sleep(ctx, 500*time.Millisecond) {
			f.P.T.Fatalf("pod %s has not got %d SVIDs from a restarted agent. Its last event is %+v",
				f.Pod.Name, enough, events[len(events)-1])
		}
	}
}

func (f *fetcher) wantNoFailure(when string) {
	f.P.T.Helper()
	if failed := f.failuresAfterRestart(); len(failed) > 0 {
		f.P.T.Errorf("%s, %d fetches of pod %s failed after the socket was back. The first is %+v",
			when, len(failed), f.Pod.Name, failed[0])
	}
}

// wantOnlyTheSecondLost waits until the pod has fetched its first identity alone many times. No fetch since the last
// step may have failed or put another identity first, and none may have brought the second one back.
func (f *fetcher) wantOnlyTheSecondLost() {
	f.P.T.Helper()
	const enough = 50
	first, from := f.Identity(), f.checked
	f.Until("its first identity alone", from, func(g harness.Glimpse) bool { return g.SVIDs == 1 })
	f.Until("further fetches", len(f.Seen())+enough, func(harness.Glimpse) bool { return true })

	events := f.Seen()
	if events[from-1].SVIDs != 2 {
		f.P.T.Errorf("before the deletion, pod %s fetched %+v, want two SVIDs", f.Pod.Name, events[from-1])
	}
	for i := from; i < len(events); i++ {
		if g := events[i]; g.ID != first.ID || g.SVIDs > events[i-1].SVIDs {
			f.P.T.Fatalf("pod %s fetched %+v after %+v, want %s and no added SVID",
				f.Pod.Name, g, events[i-1], first.ID)
		}
	}
	f.checked = len(events)
}

// TestHelmUpgradeKeepsServing takes pods with two identities through an upgrade from the last release on a real
// kubelet. They then lose the second, and go through a rollout and a crash of the agent.
func TestHelmUpgradeKeepsServing(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	p, m := onLastRelease(t)
	second := strings.TrimSpace(m.OK(inFirstMember + "entry create -o name -s k8s:ns:" + p.NS +
		" --keep-default first --id spiffe://" + harness.KubeDomain + "/former"))
	x509, jwt := startFetcher(p, "x509"), startFetcher(p, "jwt")

	images := m.OK(documented(t, "reference/upgrade-notes.md", "kubectl get pods"))
	if !strings.Contains(images, "countersign-agent:released") {
		t.Errorf("the pods' images are %q, want the agent's image of the last release among them", images)
	}

	m.OK(upgradeFromLastRelease(t, "it"))
	rolled(p, "the upgrade")
	x509.wantNoFailure("in the upgrade")
	jwt.wantNoFailure("in the upgrade")

	m.OK(inFirstMember + "entry delete " + second)
	x509.wantOnlyTheSecondLost()
	jwt.wantOnlyTheSecondLost()

	m.OK("kubectl rollout restart -n countersign daemonset/countersign-agent")
	rolled(p, "the agent's rollout")
	x509.wantNoFailure("in the agent's rollout")
	jwt.wantNoFailure("in the agent's rollout")

	agents, err := p.N.WaitReady(p.Ctx, "countersign", "app.kubernetes.io/name=countersign-agent", 1)
	if err != nil {
		t.Fatalf("finding the agent's pod: %v", err)
	}
	if err := p.N.Signal(p.Ctx, &agents[0], "countersign-agent", syscall.SIGKILL); err != nil {
		t.Fatalf("killing the agent: %v", err)
	}
	x509.wantNoFailure("in the agent's crash")
	jwt.wantNoFailure("in the agent's crash")
}

// TestHelmRollbackKeepsServing rolls back on a real kubelet. Pods from before and from after the upgrade must not
// notice.
func TestHelmRollbackKeepsServing(t *testing.T) {
	harness.Slow(t)
	p, m := onLastRelease(t)
	before := startFetcher(p, "x509")

	m.OK(upgradeFromLastRelease(t, "it"))
	rolled(p, "the upgrade")
	before.wantNoFailure("in the upgrade")
	after := startFetcher(p, "jwt")

	m.OK(documented(t, upgradeGuide, "helm rollback countersign"))
	rolled(p, "the rollback")
	before.wantNoFailure("in the rollback")
	after.wantNoFailure("in the rollback")
}
