//go:build integration

package kube

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

const namespaced = "/namespaces/countersign/"

// rolled waits until the members and the agent run the last applied spec and are ready.
func rolled(p *harness.Play, what string) {
	p.T.Helper()
	began := time.Now()
	members := func(s *appsv1.StatefulSet) bool {
		u := &s.Status
		return u.ObservedGeneration >= s.Generation && u.UpdatedReplicas == *s.Spec.Replicas &&
			u.AvailableReplicas == *s.Spec.Replicas && u.CurrentRevision == u.UpdateRevision
	}
	if err := node.WaitFor(p.Ctx, p.N, "/apis/apps/v1"+namespaced+"statefulsets", "countersign", what+": the members",
		members); err != nil {
		p.T.Fatal(p.Explain(p.Ctx, err))
	}
	agents := func(d *appsv1.DaemonSet) bool {
		u := &d.Status
		return u.ObservedGeneration >= d.Generation && u.UpdatedNumberScheduled == u.DesiredNumberScheduled &&
			u.NumberAvailable == u.DesiredNumberScheduled
	}
	if err := node.WaitFor(p.Ctx, p.N, "/apis/apps/v1"+namespaced+"daemonsets", "countersign-agent", what+": the agent",
		agents); err != nil {
		p.T.Fatal(p.Explain(p.Ctx, err))
	}
	p.T.Logf("%s: took %v", what, harness.Since(began))
}

// buildImages builds the images of make image, with the tag "real".
func buildImages() (string, error) {
	return harness.BuildOnce("images", func(dir string) error {
		return harness.RunBuild(exec.Command("go", "run", "-C", "../deploy/image", ".", "-root", "../..", "-out", dir,
			"-version", "real", "-repo", "node.test", "-arch", "amd64"))
	})
}

// TestStageUpgrade upgrades members and agent to the images of make image, tries one that does not exist, and rolls
// back, while pods shake hands all the time: none fails. Their SVIDs last 2 min, renewed after one: longer than an
// agent is away on a machine that has other things to do, shorter than all of this.
func TestStageUpgrade(t *testing.T) {
	harness.Slow(t)
	images := harness.Built(t, buildImages)
	p := onStage(t)
	if err := p.N.Import(p.Ctx, filepath.Join(images, "countersign.tar"),
		filepath.Join(images, "countersign-agent.tar")); err != nil {
		t.Fatal(err)
	}
	k := talkingThroughRestarts(p)
	k.shaken(50)
	t.Cleanup(func() { // for the tests that follow
		if t.Failed() {
			p.Ctx = context.Background()
			p.Install()
			rolled(p, "putting the stage back")
		}
	})

	p.Install("--set", "image.tag=real")
	rolled(p, "the upgrade")
	k.shaken(50)
	if out, err := p.Admin(p.Ctx, "cluster", "status"); err != nil || strings.Count(out, "real") < members {
		t.Errorf("after the upgrade: %v: %s", err, out)
	}
	p.Account("late")
	p.Follow("late", "late", "").Identity()
	testPod(p)

	// An image that does not start stops the upgrade at the first member.
	p.Install("--set", "image.tag=real", "--set", "members.image=node.test/missing:1",
		"--set", "image.pullPolicy=Never")
	stuck := func(pod *corev1.Pod) bool {
		for _, s := range pod.Status.ContainerStatuses {
			if w := s.State.Waiting; w != nil && s.Image == "node.test/missing:1" && w.Reason == "ErrImageNeverPull" {
				return true
			}
		}
		return false
	}
	if err := node.WaitFor(p.Ctx, p.N, "/api/v1"+namespaced+"pods", "countersign-2", "the upgrade is stuck",
		stuck); err != nil {
		t.Fatal(p.Explain(p.Ctx, err))
	}
	k.shaken(500)
	for _, name := range []string{"countersign-0", "countersign-1"} {
		var pod corev1.Pod
		if err := p.N.Do(p.Ctx, "GET", "/api/v1"+namespaced+"pods/"+name, nil, &pod); err != nil {
			t.Fatal(err)
		}
		if !node.PodReady(&pod) || pod.Spec.Containers[0].Image != "node.test/countersign:real" {
			t.Errorf("%s, during an upgrade that is stuck: image %s, ready %v",
				name, pod.Spec.Containers[0].Image, node.PodReady(&pod))
		}
	}

	p.Install()
	rolled(p, "the roll back")
	k.shaken(50)
	if k.log.SVIDs < 2 {
		t.Error("the client's SVID was never renewed: this test tells nothing")
	}
	t.Logf("%d handshakes, %d SVIDs of the client, %d failed", k.log.OK, k.log.SVIDs, k.log.Bad)
}

// testPod runs what helm test runs.
func testPod(p *harness.Play) {
	p.T.Helper()
	manifest, err := p.Installed.Render(p.Ctx, "--set", "image.tag=real", "--test")
	if err != nil {
		p.T.Fatal(err)
	}
	p.Apply(manifest)
	var pod corev1.Pod
	if err := node.WaitFor(p.Ctx, p.N, "/api/v1"+namespaced+"pods", "countersign-test", "the test's pod ends",
		func(o *corev1.Pod) bool {
			pod = *o
			return o.Status.Phase == corev1.PodSucceeded || o.Status.Phase == corev1.PodFailed
		}); err != nil {
		p.T.Fatal(err)
	}
	out, err := p.N.Logs(p.Ctx, "countersign", "countersign-test", "fetch")
	if want := fmt.Sprintf("spiffe://%s/ns/countersign/sa/default", harness.KubeDomain); err != nil ||
		pod.Status.Phase != corev1.PodSucceeded || !strings.Contains(out, want) {
		p.T.Errorf("the test's pod %s, want %s: %v: %s", pod.Status.Phase, want, err, out)
	}
	if err := p.N.Delete(p.Ctx, manifest); err != nil {
		p.T.Error(err)
	}
}
