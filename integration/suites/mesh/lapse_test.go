//go:build integration

package mesh

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestJoinedClusterRecoversFromALapse takes the members' token for a joined cluster away, and joins the cluster again.
// A proxy that ran during the lapse must then follow its namespace's label, and a pod that waited must start.
func TestJoinedClusterRecoversFromALapse(t *testing.T) {
	harness.Slow(t)
	east, west := eastAndWest(t, "example.org")
	east.must(errors.Join(east.N.Build(east.Ctx, east.Installed.Images()...), east.N.Volumes(east.Ctx, 1)))
	east.m.OK("countersign install kube --trust-domain example.org -f bin/image/values.yaml " +
		"--set seal.onVolume=true --set expose.members.enabled=true | kubectl --context east apply -f -")
	_, err := east.N.WaitReady(east.Ctx, "countersign", "app.kubernetes.io/name=countersign", 1)
	east.must(err)
	const join = "countersign kube join west --members-in east"
	east.m.OK(join + " --server " + node.Beyond + ":" + farMembers +
		" -f bin/image/values.yaml --set mesh.enabled=true --set controller.enabled=true")
	east.countersign("entry", "create", "-s", "k8s:cluster:west", "-s", "k8s:ns:countersign",
		"-s", "k8s:sa:countersign-controller", "--id", "spiffe://example.org/west/controller",
		"--admin-role", "operator")
	west.m.OK("kubectl -n countersign rollout status --timeout=5m deployment/countersign-controller")
	west.awaitWebhook()

	bakery := west.namespace("bakery", "permissive")
	bakery.deploy(bakery.webApp("till", 1), clientApp("client", ""))
	till, client := bakery.ready("till", 1), bakery.ready("client", 1)
	const limit = 10 * time.Second // less than the backoffs of the members' watches and the agent's stream
	followsLabel := func(pods ...*meshPod) {
		t.Helper()
		for _, mode := range []string{"strict", "permissive"} {
			bakery.label(mode)
			for _, pod := range pods {
				bakery.eventuallyWithin(limit, pod.Name+" is "+mode, func() error { return pod.hasMode(mode) })
			}
		}
	}
	followsLabel(till)

	// Deleting the account has the effect of an expired token. The members notice it when they open their watches anew.
	west.m.OK("kubectl -n countersign delete serviceaccount countersign-joined")
	// The API server caches a good token for some seconds, and watches that began in that time would last for minutes.
	east.eventually("check says that the token is refused, and where --members-in goes", func() error {
		out, err := east.Admin(east.Ctx, "check", "-o", "json")
		said := fmt.Sprint(out, err)
		if !strings.Contains(said, "rejects the members' token") || !strings.Contains(said, "join west --members-in ") {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	east.in(t, "countersign").restart("statefulset/countersign")
	till.awaitLapse()
	client.awaitLapse()
	client.failsForTheLapse(net.JoinHostPort(till.Status.PodIP, "8080"))
	west.in(t, "countersign").restart("daemonset/countersign-agent")
	bakery.deploy(bakery.webApp("oven", 1))
	var waiting *meshPod
	bakery.eventually("the second pod exists", func() error {
		pods, err := bakery.N.Pods(bakery.Ctx, bakery.NS, "app=oven")
		if err != nil || len(pods) != 1 {
			return fmt.Errorf("got %d pods and the error %v, want one pod", len(pods), err)
		}
		waiting = &meshPod{bakery, &pods[0]}
		return nil
	})
	waiting.awaitLapse()
	client.failsForTheLapse(net.JoinHostPort(till.Status.PodIP, "8081"))
	if err := till.hasMode("permissive"); err != nil {
		t.Errorf("during the lapse: %v", err)
	}

	east.m.OK(join)
	east.eventuallyWithin(3*time.Minute, "kube list says that west is ready", func() error {
		list, err := east.Admin(east.Ctx, "kube", "list")
		for line := range strings.Lines(list) {
			if strings.HasPrefix(line, "west ") && strings.HasSuffix(strings.TrimSpace(line), " ready") {
				return nil
			}
		}
		return errors.Join(err, errors.New(list))
	})
	followsLabel(till)
	// The kubelet would in the end replace a proxy that never becomes ready, which must not count as a recovery.
	oven := bakery.ready("oven", 1)
	for _, pod := range []*meshPod{bakery.ready("till", 1), oven} {
		for _, c := range pod.Status.InitContainerStatuses {
			if c.RestartCount != 0 {
				t.Errorf("the container %s of %s was restarted %d times, want 0", c.Name, pod.Name, c.RestartCount)
			}
		}
	}
	followsLabel(till, oven)
}

// awaitLapse waits until the pod's proxy has heard that the join has lapsed.
func (c *meshPod) awaitLapse() {
	c.p.T.Helper()
	c.p.eventuallyWithin(3*time.Minute, "the proxy of "+c.Name+" logs the lapse", func() error {
		log, err := c.p.N.Logs(c.p.Ctx, c.Namespace, c.Name, "countersign-proxy")
		if !strings.Contains(log, "access to the Kubernetes cluster is no longer valid") {
			return errors.Join(err, errors.New(log))
		}
		return nil
	})
}

// failsForTheLapse checks that a call to a new address is refused within three seconds, and that the log says why.
func (c *meshPod) failsForTheLapse(address string) {
	c.p.T.Helper()
	c.refused(func(string) []string { return []string{"/curl", "-sSfg", "-m", "3", "http://" + address} })
	c.p.eventually("the proxy advises a new join", func() error {
		log, err := c.p.N.Logs(c.p.Ctx, c.Namespace, c.Name, "countersign-proxy")
		if !strings.Contains(log, "Services. Join the cluster again") {
			return errors.Join(err, errors.New(log))
		}
		return nil
	})
}

// hasMode makes a plaintext call from the node to port 8080 of the pod. It must be answered if mode is permissive, and
// rejected if it is strict. A timeout is neither.
func (c *meshPod) hasMode(mode string) error {
	ctx, cancel := context.WithTimeout(c.p.Ctx, 5*time.Second)
	defer cancel()
	url := "http://" + net.JoinHostPort(c.Status.PodIP, "8080") + "/"
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	response, err := (&http.Transport{DialContext: c.p.N.Dial, DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		if mode == "strict" && ctx.Err() == nil {
			return nil
		}
		return fmt.Errorf("a plaintext call to a %s pod failed: %w", mode, err)
	}
	defer response.Body.Close()
	if answered := response.StatusCode == http.StatusOK; answered != (mode == "permissive") {
		return fmt.Errorf("a plaintext call to a %s pod got %s", mode, response.Status)
	}
	return nil
}
