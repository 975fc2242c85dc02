//go:build integration

package kube

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestJoinedClusterOutlivesItsPin takes a joined cluster through rotations, a taint, an upgrade and an outage of its
// API server. It asks a follower, and runs the cures as they are printed.
func TestJoinedClusterOutlivesItsPin(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	k, w := harness.NewKubeAPI(t, "--allow-privileged=true"), harness.NewWorld(t, 3, "")
	m := k.Terminal()
	m.OK("kubectl config view --flatten >own; kubectl --kubeconfig own config rename-context test west")
	leader := w.Leader(w.Ctx)
	follower := w.Members[slices.IndexFunc(w.Members, func(o *cluster.Member) bool { return o != leader })]
	m.Env = append(m.Env, "KUBECONFIG="+m.Dir+"/own", "COUNTERSIGN_ADMIN_SOCKET="+follower.Socket)

	const join = "countersign kube join west -n agents --wait 0"
	m.OK(join + " -f bin/image/values.yaml --server " + follower.Address)
	harness.WriteFile(t, m.Dir+"/token", []byte(k.Token(k.Pod("shop", "web", "web", "node-1"), "countersign")))
	newNode := func() error { // it knows the members only by the agents' configuration
		_, faults, err := m.Run("countersign-agent fetch x509 --direct --token-path token --server " +
			follower.Address + " --ca-pin $(kubectl -n agents get configmap countersign-agent " +
			"-o jsonpath='{.data}' | grep -o 'sha256:[0-9a-f]*')")
		if err != nil {
			return fmt.Errorf("%w: %s", err, faults)
		}
		return nil
	}
	rotate := func() { m.OK("countersign bundle prepare && countersign bundle activate --force") }
	counted := func(when string, want float64) {
		t.Helper()
		for _, member := range w.Members {
			w.Eventually("the metric of "+member.Name+" "+when, func() error {
				got, ok := w.Metric(member.Health, `countersign_kube_cluster_faults{part="pin"}`)
				if !ok || got != want {
					return fmt.Errorf("got %v, want %v", got, want)
				}
				return nil
			})
		}
	}
	// problems returns the warnings and errors of check that have these words.
	problems := func(words string) []string {
		out, _, _ := m.Run("countersign check") // no agent runs, which is always an error
		return slices.DeleteFunc(strings.Split(out, "\n\n"), func(p string) bool {
			return strings.HasPrefix(p, "notice") || !strings.Contains(strings.Join(strings.Fields(p), " "), words)
		})
	}
	cure := func(words string) {
		t.Helper()
		found := problems(words)
		if len(found) != 1 {
			t.Fatalf("check has the problems %q, want one with %q", found, words)
		}
		m.OK(regexp.MustCompile(`countersign kube join .*`).FindString(found[0]) + " --wait 0")
		counted("after the cure", 0)
		if left := problems(" pin "); len(left) > 0 {
			t.Fatalf("after the cure, check still says %q", left)
		}
		w.Eventually("a new node verifies the members", newNode)
	}

	rotate()
	rotate()
	if found := problems(" pin "); len(found) > 0 {
		t.Errorf("after two rotations, check says %q, want no warning", found)
	}
	counted("after two rotations", 0)
	rotate()
	counted("after three rotations", 1)
	w.Eventually("a new node still verifies the members", newNode)
	leader.Stop()
	if err := w.RestartMember(w.Ctx, leader); err != nil {
		t.Fatal(err)
	}
	counted("after the leader's restart", 1)
	cure("will stop working at the next root rotation")

	// A change without a join, such as one by Helm, reaches every member's metric through check.
	m.OK("kubectl -n agents delete rolebinding countersign-joined")
	w.Eventually("check says what the members lack", func() error {
		if found := problems("lack the permission to get it"); len(found) != 1 {
			return fmt.Errorf("got %q, want one warning", found)
		}
		return nil
	})
	counted("without the permission", 1)
	cure("CA pin is unknown")
	if out, _, _ := m.Run("kubectl -n agents auth can-i patch configmap/countersign-agent " +
		"--as system:serviceaccount:agents:countersign-joined"); !strings.HasPrefix(out, "no") {
		t.Errorf("may the members change the agents' pin? Got %q, want no", out)
	}

	m.OK("countersign authority taint --now --watch --use-deadline 1s")
	counted("after a taint", 1)
	cure("does not match the members' root")

	const image = "kubectl -n agents get daemonset countersign-agent -o jsonpath='{..image}'"
	if out := m.OK(join + " --strict 2>&1"); !strings.Contains(out, "Keeping the image "+m.OK(image)) {
		t.Errorf("a join without values says %q, want the image that it keeps", out)
	}
	out := m.OK(join + " --set image.tag=v2 --set mesh.enabled=true 2>&1")
	if runs := m.OK(image); strings.Contains(out, "Keeping") || !strings.HasSuffix(runs, ":v2") {
		t.Errorf("an upgrade says %q and installs %s, want the tag v2", out, runs)
	}

	for _, member := range w.Members { // each then watches the cluster for the mesh
		m.OK("countersign mesh status --socket " + member.Socket)
	}
	k.Proc.Kill()
	for _, words := range []string{"[mesh]", "has been failing on"} { // before and after the probes' grace period
		w.Eventually("check reports the outage with "+words, func() error {
			if len(problems(words)) == 0 {
				return fmt.Errorf("got only %q", problems(""))
			}
			return nil
		})
		found := slices.DeleteFunc(problems("west"), func(p string) bool { return !strings.HasPrefix(p, "warning") })
		if len(found) != 1 {
			t.Fatalf("an unreachable API server gives the warnings %q, want one", found)
		}
	}
}
