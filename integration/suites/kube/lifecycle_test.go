//go:build integration

package kube

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	storagev1 "k8s.io/api/storage/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// show shows a token to the members, as anybody who reaches them can, and returns their answer.
func show(p *harness.Play, token string) (string, error) {
	p.T.Helper()
	programs, err := harness.BuildStatic()
	if err != nil {
		p.T.Fatal(err)
	}
	file := filepath.Join(p.T.TempDir(), "token")
	if err := os.WriteFile(file, []byte(token), 0o600); err != nil {
		p.T.Fatal(err)
	}
	argv := []string{
		filepath.Join(programs, "countersign-agent"), "fetch", "x509", "--direct", "--ca-pin", p.Pin,
		"--token-path", file,
	}
	all, err := p.N.Pods(p.Ctx, "countersign", "app.kubernetes.io/name=countersign")
	if err != nil {
		p.T.Fatal(err)
	}
	for _, m := range all {
		argv = append(argv, "--server", m.Status.PodIP+":8443")
	}
	return p.N.Run(p.Ctx, "", argv...)
}

// accepted waits until the members accept a token, as they must unless they cannot tell.
func accepted(p *harness.Play, token string) {
	p.T.Helper()
	for last := time.Now().Add(2 * time.Minute); ; time.Sleep(50 * time.Millisecond) {
		out, err := show(p, token)
		if err == nil {
			return
		}
		if !strings.Contains(err.Error(), "unavailable") || time.Now().After(last) {
			p.T.Fatalf("the token of a living pod: %s %v", out, err)
		}
	}
}

// refused waits until a token is refused for good.
func refused(p *harness.Play, token, says string) {
	p.T.Helper()
	for last := time.Now().Add(2 * time.Minute); ; time.Sleep(50 * time.Millisecond) {
		out, err := show(p, token)
		if err != nil && strings.Contains(err.Error(), says) {
			return
		}
		if time.Now().After(last) {
			p.T.Fatalf("the token is not refused with %q: %s %v", says, out, err)
		}
	}
}

// TestStagePodsEnd has pods end in every way in which Kubernetes ends them. Their programs go on for their grace
// period, as some do.
func TestStagePodsEnd(t *testing.T) {
	harness.Slow(t)
	const grace = 4 * time.Second
	for _, c := range []struct {
		name string
		end  func(p *harness.Play, pod *corev1.Pod)
	}{
		{"deleted", func(p *harness.Play, pod *corev1.Pod) {
			p.Must(http.MethodDelete, p.Pods()+"/"+pod.Name, nil, nil)
		}},
		{"evicted", func(p *harness.Play, pod *corev1.Pod) {
			p.Must(http.MethodPost, p.Pods()+"/"+pod.Name+"/eviction", &policyv1.Eviction{
				TypeMeta:   metav1.TypeMeta{APIVersion: "policy/v1", Kind: "Eviction"},
				ObjectMeta: metav1.ObjectMeta{Name: pod.Name},
			}, nil)
		}},
		{"namespace terminating", func(p *harness.Play, pod *corev1.Pod) {
			p.Must(http.MethodDelete, "/api/v1/namespaces/"+p.NS, nil, nil)
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := onStage(t)
			p.Account("web")
			r := p.Follow("web", "web", "  terminationGracePeriodSeconds: 4\n")
			r.Identity()
			token := p.Token(r.Pod)
			accepted(p, token)
			began := time.Now()
			c.end(p, r.Pod)
			if err := p.N.WaitGone(p.Ctx, p.Pods(), "web"); err != nil {
				t.Fatal(err)
			}
			gone := time.Now()
			refused(p, token, "is gone")
			t.Logf("gone after %v with %v of grace, its token refused %v later; its stream saw %v",
				gone.Sub(began).Round(10*time.Millisecond), grace, harness.Since(gone), r.Errors())
		})
	}
	t.Run("deleted by force", func(t *testing.T) {
		p := onStage(t)
		p.Account("web")
		r := p.Follow("web", "web", "  terminationGracePeriodSeconds: 20\n")
		r.Identity()
		token := p.Token(r.Pod)
		began := time.Now()
		p.Must(http.MethodDelete, p.Pods()+"/web", &metav1.DeleteOptions{GracePeriodSeconds: new(int64(0))}, nil)
		refused(p, token, "is gone")
		t.Logf("its token refused after %v; its stream saw %v", harness.Since(began), r.Errors())
	})
	for _, c := range []struct {
		name, phase string
		by          syscall.Signal
	}{
		{"completed", "Succeeded", syscall.SIGUSR1},
		{"failed", "Failed", syscall.SIGKILL},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := onStage(t)
			p.Account("job")
			r := p.Follow("job", "job", "  restartPolicy: Never\n")
			r.Identity()
			token := p.Token(r.Pod)
			accepted(p, token)
			if err := p.N.Signal(p.Ctx, p.Get("job"), "main", c.by); err != nil {
				t.Fatal(err)
			}
			if err := node.WaitFor(p.Ctx, p.N, p.Pods(), "job", "it ends",
				func(o *corev1.Pod) bool { return string(o.Status.Phase) == c.phase }); err != nil {
				t.Fatal(err)
			}
			ended := time.Now()
			refused(p, token, "has finished")
			t.Logf("its token refused %v after the pod was %s", harness.Since(ended), c.phase)
		})
	}
}

// TestStageAccountDeleted deletes a service account while its pod keeps running.
func TestStageAccountDeleted(t *testing.T) {
	p := onStage(t)
	p.Account("web")
	r := p.Follow("web", "web", "")
	r.Identity()
	before := len(r.Seen())
	began := time.Now()
	p.Must(http.MethodDelete, "/api/v1/namespaces/"+p.NS+"/serviceaccounts/web", nil, nil)
	g := r.Until("the end of its identity", before, func(g harness.Glimpse) bool { return g.Event == "error" })
	if !strings.Contains(g.Error, "PermissionDenied") {
		t.Errorf("the stream ended with %s", g.Error)
	}
	t.Logf("the stream ended %v after the service account: %s", g.Time.Sub(began).Round(10*time.Millisecond), g.Error)
}

// TestStageAgentRestarts kills the node's agent. After the restart it serves the same identities on the same sockets.
func TestStageAgentRestarts(t *testing.T) {
	p := onStage(t)
	k := talkingThroughRestarts(p)
	p.Account("web")
	r := p.Follow("web", "web", "")
	r.Identity()
	k.shaken(50)
	agents, err := p.N.WaitReady(p.Ctx, "countersign", "app.kubernetes.io/name=countersign-agent", 1)
	if err != nil {
		t.Fatal(err)
	}
	before, began := len(r.Seen()), time.Now()
	if err := p.N.Signal(p.Ctx, &agents[0], "countersign-agent", syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	g := r.Until("an SVID by the agent that follows", before, func(g harness.Glimpse) bool { return g.Event == "svid" })
	t.Logf("an SVID again %v after the agent was killed; its stream saw %v",
		g.Time.Sub(began).Round(10*time.Millisecond), r.Errors())
	k.shaken(100)
	if p.Follow("late", "web", "").Identity(); len(k.log.Errs) > 0 {
		t.Error(k.log.Errs)
	}
}

// TestStageBadVolume has volumes that are refused, each with an event on the pod that says why.
func TestStageBadVolume(t *testing.T) {
	p := onStage(t)
	p.Account("web")
	for i, c := range []struct{ attributes, says string }{
		{`{colour: "red"}`, "colour"},
		{`{files: "maybe"}`, "files"},
		{`{jwtAudiences: "vault"}`, "files"},
		{`{files: "true", jwtAudiences: "a,a"}`, "jwtAudiences"},
	} {
		name := fmt.Sprint("bad-", i)
		p.Apply(p.PodManifest(name, "web",
			"\n  volumes: [{name: identity, csi: {driver: csi.countersign.io, readOnly: true, volumeAttributes: "+
				c.attributes+"}}]\n", harness.VolumeMounts, "", "/pod", "pause"))
		p.Event(name, "FailedMount", c.says)
	}
	// The kubelet mounts no subPath that is not in the volume, and follows no link that a pod could plant.
	for i, c := range []struct{ sub, says string }{{"agent.sock/x", ""}, {"nothing-there", ""}} {
		name := fmt.Sprint("sub-", i)
		p.Apply(p.PodManifest(name, "web", harness.Volume,
			"[{name: identity, mountPath: /run/countersign, readOnly: true, subPath: "+c.sub+"}]", "", "/pod", "pause"))
		p.Event(name, "Failed", c.says)
	}
	r := p.Start("planter", p.PodManifest("planter", "web", harness.Volume,
		"[{name: identity, mountPath: /run/countersign}]", "", "/pod", "plant", "/run/countersign"))
	if err := r.Out.Wait(p.Ctx, "what it could do",
		func(lines []string) bool { return harness.Contains(lines, "done") }); err != nil {
		t.Fatal(err)
	}
	if lines, _ := r.Out.Lines(); harness.Contains(lines, "could") ||
		harness.Count(lines, "read-only file system") < 5 {
		t.Errorf("a pod changed its volume: %v", lines)
	}
	forger := p.Start("forger", p.PodManifest("forger", "web", `
  volumes: [{name: plugin, hostPath: {path: /var/lib/kubelet/plugins, type: Directory}}]
`, "[{name: plugin, mountPath: /plugins}]", "", "/pod", "dial", "/plugins/csi.countersign.io/csi.sock"))
	if err := forger.Out.Wait(p.Ctx, "what it could do",
		func(lines []string) bool { return harness.Contains(lines, "done") }); err != nil {
		t.Fatal(err)
	}
	if lines, _ := forger.Out.Lines(); harness.Contains(lines, "could") ||
		!harness.Contains(lines, "permission denied") {
		t.Errorf("a pod calls the driver: %v", lines)
	}
}

// TestStageNoToken has the kubelet hand over tokens for another audience, and no tokens.
func TestStageNoToken(t *testing.T) {
	p := onStage(t)
	p.Account("web")
	const driver = "/apis/storage.k8s.io/v1/csidrivers/csi.countersign.io"
	var was storagev1.CSIDriver
	p.Must(http.MethodGet, driver, nil, &was)
	set := func(requests []storagev1.TokenRequest) {
		var d storagev1.CSIDriver
		p.Must(http.MethodGet, driver, nil, &d)
		d.Spec.TokenRequests = requests
		p.Must(http.MethodPut, driver, &d, nil)
	}
	defer set(was.Spec.TokenRequests)
	for name, requests := range map[string][]storagev1.TokenRequest{"none": nil, "other": {{Audience: "vault"}}} {
		set(requests)
		p.Apply(p.PodManifest(name, "web", harness.Volume, harness.VolumeMounts, "", "/pod", "pause"))
		p.Event(name, "FailedMount", "tokenRequests")
	}
	set(was.Spec.TokenRequests)
	// The kubelet tries again, and the pods start.
	for _, name := range []string{"none", "other"} {
		if err := node.WaitFor(p.Ctx, p.N, p.Pods(), name, "it runs",
			func(o *corev1.Pod) bool { return o.Status.Phase == corev1.PodRunning }); err != nil {
			t.Error(err)
		}
	}
}

// TestStageVolumeFiles has a program read its SVID from files, and the next from the same files.
func TestStageVolumeFiles(t *testing.T) {
	p := onStage(t)
	p.Account("web")
	const files = `
  volumes: [{name: identity, csi: {driver: csi.countersign.io, readOnly: true, volumeAttributes: {files: "true", jwtAudiences: "vault"}}}]
`
	pod := p.Start("web", p.PodManifest("web", "web", files, harness.VolumeMounts, "", "/pod", "follow")).Pod
	want := fmt.Sprintf("files spiffe://%s/ns/%s/sa/web ", harness.KubeDomain, p.NS)
	serials := map[string]bool{}
	for end := time.Now().Add(time.Minute); len(serials) < 3 && time.Now().Before(end); time.Sleep(time.Second) {
		out, err := p.N.Exec(p.Ctx, p.NS, pod.Name, "main", "/pod", "files", "/run/countersign")
		f := strings.Fields(out)
		if err != nil || !strings.HasPrefix(out, want) || len(f) != 5 || !strings.HasPrefix(f[4], "[jwt-") {
			t.Fatalf("got %q, %v; want %s and a JWT-SVID", out, err, want)
		}
		if f[3] != "-rw-r-----" {
			t.Errorf("the key has mode %s", f[3])
		}
		serials[f[2]] = true
	}
	if len(serials) < 3 {
		t.Errorf("only %d SVIDs in the files within a minute", len(serials))
	}
}

// TestStageNodeLost has the kubelet die. Nobody can confirm the end of the node's pods, which run on.
func TestStageNodeLost(t *testing.T) {
	harness.Slow(t)
	p := onStage(t)
	p.Account("web")
	r := p.Follow("web", "web", `  terminationGracePeriodSeconds: 2
  tolerations:
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 1}
  - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 1}
`)
	r.Identity()
	token := p.Token(r.Pod)
	leave, err := p.N.Neighbour(p.Ctx)
	if err != nil {
		t.Fatal(err)
	}
	defer leave()
	before, began := len(r.Seen()), time.Now()
	if err := p.N.StopKubelet(p.Ctx); err != nil {
		t.Fatal(err)
	}
	defer settle(p)
	var deleted time.Time
	if err := node.WaitFor(p.Ctx, p.N, p.Pods(), "web", "the pod is to end", func(o *corev1.Pod) bool {
		if o.DeletionTimestamp != nil {
			deleted = o.DeletionTimestamp.Time
		}
		return o.DeletionTimestamp != nil
	}); err != nil {
		t.Fatal(err)
	}
	g := r.Until("the end of its identity", before, func(g harness.Glimpse) bool { return g.Event == "error" })
	if !strings.Contains(g.Error, "PermissionDenied") {
		t.Errorf("the stream ended with %s", g.Error)
	}
	t.Logf("its grace period was over %v after the kubelet died, the stream ended %v after that: %s",
		deleted.Sub(began).Round(time.Second), g.Time.Sub(deleted).Round(100*time.Millisecond), g.Error)
	refused(p, token, "")
	if err := p.N.StartKubelet(p.Ctx); err != nil {
		t.Fatal(err)
	}
	if err := p.N.WaitGone(p.Ctx, p.Pods(), "web"); err != nil {
		t.Fatal(err)
	}
}

// settle waits until the stage is whole again, with the kubelet and the API server running.
func settle(p *harness.Play) {
	p.T.Helper()
	if err := p.N.StartAPI(p.Ctx); err != nil { // unless it runs
		p.T.Fatal(err)
	}
	if err := p.N.StartKubelet(p.Ctx); err != nil {
		p.T.Fatal(err)
	}
	if err := node.WaitFor(p.Ctx, p.N, "/api/v1/nodes", node.Name, "the node is ready", node.Ready); err != nil {
		p.T.Fatal(err)
	}
	for app, count := range map[string]int{"countersign": members, "countersign-agent": 1} {
		if _, err := p.N.WaitReady(p.Ctx, "countersign", "app.kubernetes.io/name="+app, count); err != nil {
			p.T.Fatal(err)
		}
	}
}

// TestStageTokenEnds lets a pod's token expire while the API server is down, so that the kubelet cannot renew it. The
// API server issues no token for less than ten minutes, so the test signs a one-minute token with its key and mounts
// that from a folder of the node.
func TestStageTokenEnds(t *testing.T) {
	harness.Slow(t)
	p := onStage(t)
	p.Account("web")
	dir := filepath.Join(p.N.Dir(), p.NS)
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	r := p.Start("web", p.PodManifest("web", "web", fmt.Sprintf(`
  volumes:
  - {name: agent, hostPath: {path: /run/countersign, type: Directory}}
  - {name: token, hostPath: {path: %s, type: Directory}}
`, dir), harness.SharedMounts, "", "/pod", "follow"))
	end := time.Now().Add(time.Minute)
	put := func(token string) {
		file := filepath.Join(dir, "next")
		if err := os.WriteFile(file, []byte(token), 0o644); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(file, filepath.Join(dir, "token")); err != nil {
			t.Fatal(err)
		}
	}
	put(p.Until(p.Token(r.Pod), end))
	svid := r.Until("an SVID", 0, func(g harness.Glimpse) bool { return g.Event == "svid" })
	other := p.Follow("other", "web", "")
	other.Identity()
	before := len(r.Seen())
	if err := p.N.StopAPI(p.Ctx); err != nil {
		t.Fatal(err)
	}
	defer settle(p)
	down := time.Now()
	unavailable := r.Until("the end of its SVID", before, func(g harness.Glimpse) bool {
		return g.Event == "error" && g.Time.After(svid.Expires)
	})
	t.Logf("its SVID's time was over, and the stream ended, %v after the API server went: %s",
		unavailable.Time.Sub(down).Round(time.Second), unavailable.Error)
	if !strings.Contains(unavailable.Error, "Unavailable") {
		t.Errorf("the stream ended with %s", unavailable.Error)
	}
	denied := r.Until("the end of its token", before, func(g harness.Glimpse) bool {
		return strings.Contains(g.Error, "PermissionDenied")
	})
	t.Logf("its token's time was over %v after the API server went; the next answer, %v later: %s",
		end.Sub(down).Round(time.Second), denied.Time.Sub(end).Round(100*time.Millisecond), denied.Error)
	if denied.Time.Before(end) || !strings.Contains(denied.Error, "expired") {
		t.Errorf("got %+v", denied)
	}
	before, others := len(r.Seen()), len(other.Seen())
	if err := p.N.StartAPI(p.Ctx); err != nil {
		t.Fatal(err)
	}
	back := time.Now()
	g := other.Until("an SVID, with the API server back", others, func(g harness.Glimpse) bool {
		return g.Event == "svid"
	})
	t.Logf("a pod with a token that lasted has an SVID again %v after the API server was back",
		g.Time.Sub(back).Round(100*time.Millisecond))
	put(p.Token(r.Pod))
	r.Until("an SVID by a new token", before, func(g harness.Glimpse) bool { return g.Event == "svid" })
}
