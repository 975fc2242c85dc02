//go:build integration

package kube

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/task/retry"
)

// awaitOutput waits until a command prints all the texts, whatever its exit code.
func awaitOutput(w *harness.World, m *harness.Terminal, line string, texts ...string) {
	w.T.Helper()
	w.Eventually(fmt.Sprintf("%s prints %q", line, texts), func() error {
		out, faults, err := m.Run(line)
		for _, text := range texts {
			if !strings.Contains(out+faults, text) {
				return errors.Join(err, errors.New(out+faults))
			}
		}
		return nil
	})
}

// TestClusterLeavesADenyBehind deletes a cluster that a deny resource names, and then adds a port to a working allow.
func TestClusterLeavesADenyBehind(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	k := harness.NewKubeAPI(t)
	north := harness.NewKubeAPIWithIssuer(t, "https://north.example", "--allow-privileged=true")
	crds(k)
	k.Namespace("countersign")
	w := harness.NewWorld(t, 1, fmt.Sprintf("kubernetes: {cluster: kube, kubeconfig: %s, namespace: countersign, "+
		"default_id: '/home/{k8s:ns}/{k8s:sa}', resources: true}\n", k.Kubeconfig("members", chartRules(t)...)))
	w.MustAdmin("kube", "delete", "test") // the fixture's own cluster
	m := terminalOf(north, w)
	m.OK("countersign kube join north --kube-context test --server ca.example.org:8443 --wait 0")
	if err := errors.Join(intend(k, "web-to-db", "ports: [80]"), intend(k, "no-sandbox",
		"action: deny, from: {cluster: north, namespace: sandbox}, to: {namespace: shop}")); err != nil {
		t.Fatal(err)
	}
	becomes(w, k, shopIntentions, "web-to-db", "True", "Ready")
	becomes(w, k, shopIntentions, "no-sandbox", "True", "Ready")
	awaitOutput(w, m, "countersign check -o json", "on hold in 1 Kubernetes cluster: north")

	// No controller manager finishes the deletion of a namespace here, so the real leave would wait for long.
	const named = "shop/no-sandbox in kube (deny)"
	for _, line := range []string{"kube leave north --kube-context test --dry-run", "kube delete north --strict"} {
		if out, faults, err := m.Run("countersign " + line); err != nil || !strings.Contains(out+faults, named) {
			t.Fatalf("%s: %v: %s%s; want success, and a warning with %q", line, err, out, faults, named)
		}
	}
	becomes(w, k, shopIntentions, "no-sandbox", "False", "Refused")

	twoPorts := object{"spec": object{"ports": []int{80, 81}}}
	if err := k.Patch(resourcesAPI+shopIntentions+"/web-to-db", twoPorts); err != nil {
		t.Fatal(err)
	}
	becomes(w, k, shopIntentions, "web-to-db", "False", "Conflict", "on hold", "remains: allows calls")
	awaitOutput(w, m, "countersign intention list -o json", "intention/kube/shop/web-to-db")
	awaitOutput(w, m, "countersign check -o json", "shop/no-sandbox", "shop/web-to-db")

	k.Must(http.MethodDelete, resourcesAPI+shopIntentions+"/no-sandbox", nil, nil)
	becomes(w, k, shopIntentions, "web-to-db", "True", "Ready", "80 or 81")
	if out, _, _ := m.Run("countersign check -o json"); strings.Contains(out, "Intention resource") {
		t.Errorf("after the repair, check still says:\n%s", out)
	}
}

// TestRestoredUnderTheOldName moves a member with its data into a joined cluster, and leaves it the name of the lost
// one. It must not take the joined cluster's resources for those of the lost one.
func TestRestoredUnderTheOldName(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	lost, west := harness.NewKubeAPI(t), harness.NewKubeAPI(t, "--allow-privileged=true")
	admit := func(k *harness.KubeAPI) {
		crds(k)
		k.Kubeconfig("resources", chartRules(t)...)
		k.Terminal().OK("kubectl create clusterrolebinding members-resources --clusterrole resources " +
			"--serviceaccount countersign:countersign")
	}
	f := newFormed(t, lost, 1)
	admit(lost)
	f.ServerYAML = "  resources: true\n"
	member := f.member(0, "countersign")
	f.Members = append(f.Members, member)
	w := &harness.World{Cluster: f.Cluster, T: t, Ctx: lost.Ctx}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(f.WaitReady(w.Ctx, member))
	must(intend(lost, "of-main", ""))
	becomes(w, lost, shopIntentions, "of-main", "True", "Ready")

	m := terminalOf(west, w)
	m.OK("countersign kube join west --kube-context test --server ca.example.org:8443 --wait 0")
	west.Account(formNamespace, "countersign")
	inWest := memberKubeconfig(west, formNamespace, "countersign")
	admit(west)
	must(intend(west, "of-west", "to: {serviceAccount: api}"))

	// The kubeconfig keeps its path, as "in-cluster" does.
	member.Kill()
	lost.Proc.Kill()
	must(os.Rename(inWest, f.kubeconfig))
	must(f.LaunchMember(member))
	awaitOutput(w, m, "countersign check -o json", "watching custom resources failed",
		"seem to run in the joined cluster")
	if list := m.OK("countersign intention list -o json"); !strings.Contains(list, "intention/main/shop/of-main") ||
		strings.Contains(list, "of-west") {
		t.Fatalf("under the old name, want only the lost cluster's intention, but got:\n%s", list)
	}
	var bundle object
	west.Must(http.MethodGet, "/api/v1/namespaces/countersign/configmaps/countersign-bundle", nil, &bundle)

	member.Kill()
	m.OK("sed -i 's/cluster: main/cluster: west/' " + filepath.Join(member.Dir, "server.yaml"))
	must(f.LaunchMember(member))
	becomes(w, west, shopIntentions, "of-west", "True", "Ready", id("/west/ns/shop/sa/api"))
	awaitOutput(w, m, "countersign intention list -o json", "intention/main/shop/of-main",
		"intention/west/shop/of-west")
}

// TestJoinSurvivesANewIssuer changes the issuer of a cluster with one key, and drops the old issuer as soon as the
// members have replaced their token.
func TestJoinSurvivesANewIssuer(t *testing.T) {
	const next = "https://next.example"
	harness.Slow(t)
	t.Parallel()
	k := harness.NewKubeAPI(t, "--allow-privileged=true")
	w := harness.NewWorld(t, 1, "")
	m := terminalOf(k, w)
	m.OK(joinLine + " --server ca.example.org:8443 --wait 0")
	pod := k.Pod("shop", "web", "web", "node-1")
	ask := askerOfAll(w)

	restartAPIServer(k, next, "--service-account-issuer="+harness.KubeIssuer,
		"--api-audiences="+next+","+harness.KubeIssuer)
	// The leader looks once a minute, which is longer than Eventually waits.
	for !strings.Contains(w.MustAdmin("audit", "query", "--action", "kube.renew", "-o", "json"), "expires_at") {
		if !retry.Sleep(w.Ctx, 2*time.Second) {
			t.Fatal("the members have not replaced their token")
		}
	}

	restartAPIServer(k, next)
	w.Eventually("a pod with a token of the new issuer gets its ID", func() error {
		_, err := ask(k.Token(pod, "countersign"))
		return err
	})
	token := k.Token(pod, "countersign")
	k.Delete(pod)
	w.Eventually("the members notice that the pod is deleted", func() error {
		if ids, err := ask(token); err == nil || strings.Contains(err.Error(), "Unavailable") {
			return fmt.Errorf("got %q and %v, want a rejection", ids, err)
		}
		return nil
	})
}

// restartAPIServer keeps the cluster's data, keys and address. Its new tokens have this issuer.
func restartAPIServer(k *harness.KubeAPI, issuer string, flags ...string) {
	k.T.Helper()
	k.Proc.Kill()

	log, port := harness.NewLines(), k.URL[strings.LastIndex(k.URL, ":")+1:]
	var err error
	k.Proc, err = (&cluster.Cluster{Dir: k.Dir}).Start("kubeapi", nil, log, append([]string{
		cluster.Tool("kubeapi/bin/kubeapi"), "-bin", cluster.Tool("kubernetes/bin"), "-dir", k.Dir, "-port", port,
		"-issuer", issuer, "--", "--allow-privileged=true",
	}, flags...)...)
	if err != nil {
		k.T.Fatal(err)
	}
	log.Wait(k.T, k.Ctx, "the API server", func(lines []string) bool { return harness.Contains(lines, "READY") })
}
