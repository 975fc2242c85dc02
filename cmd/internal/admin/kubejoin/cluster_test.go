package kubejoin

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func TestTheChartSeesTheCluster(t *testing.T) {
	for marker, answers := range map[string]map[string]string{
		"securitycontextconstraints": {"api-versions": "v1\nsecurity.openshift.io/v1\n"},
		"sds_without_header: true":   {"get Namespace": `{"kind": "Namespace"}`},
	} {
		for _, has := range []bool{false, true} {
			c := clusterWith(t, nil)
			if has {
				answering(c, answers)
			}
			p, err := c.Plan(t.Context(), Options{CAPin: pin, Servers: []string{"a:1"}}, nil)
			if err != nil {
				t.Fatal(err)
			}
			if got := strings.Contains(string(p.objects), marker); got != has {
				t.Errorf("the objects have %q: %v, want %v", marker, got, has)
			}
		}
	}
}

func TestOnlyAClusterThatDoesNotAnswerIsUnreachable(t *testing.T) {
	for _, tc := range []struct {
		command, says string
		unreachable   bool
	}{
		{"config view", "context was not found", true},
		{"get --raw=/version", "connection refused", true},
		{"get --raw=/version", "Unable to connect to the server: getting credentials: exec: exit code 1", false},
		{"get --raw=/version", "You must be logged in to the server", false},
		{"get pods", "Forbidden", false},
		{"delete", "Forbidden", false},
	} {
		c := joinedCluster(t)
		next := c.Kubectl
		c.Kubectl = func(ctx context.Context, objects []byte, args ...string) ([]byte, error) {
			if strings.HasPrefix(strings.Join(args[2:], " "), tc.command) {
				return nil, fmt.Errorf("%w: %s", identity.ErrUnavailable, tc.says)
			}
			return next(ctx, objects, args...)
		}
		if _, err := c.PlanLeave(t.Context(), nil); err == nil || errors.Is(err, ErrUnreachable) != tc.unreachable {
			t.Errorf("%s fails with %q: got %v, want unreachable = %v", tc.command, tc.says, err, tc.unreachable)
		}
	}
}

// failing lets the commands that begin with one of these texts fail.
func failing(c *Cluster, starts ...string) {
	next := c.Kubectl
	c.Kubectl = func(ctx context.Context, objects []byte, args ...string) ([]byte, error) {
		line := strings.Join(args[2:], " ")
		if slices.ContainsFunc(starts, func(start string) bool { return strings.HasPrefix(line, start) }) {
			return nil, identity.ErrUnavailable
		}
		return next(ctx, objects, args...)
	}
}

func TestPodsAreUnknownOnlyIfTheAgentsCanBeRemoved(t *testing.T) {
	for _, tc := range []struct {
		forbidden []string
		want      bool
	}{{[]string{"get pods"}, true}, {[]string{"get pods", "delete"}, false}} {
		c := joinedCluster(t)
		failing(c, tc.forbidden...)
		if _, err := c.PlanLeave(t.Context(), nil); err == nil || errors.Is(err, ErrPodsUnknown) != tc.want {
			t.Errorf("without %q: got %v, want ErrPodsUnknown: %v", tc.forbidden, err, tc.want)
		}
	}
}

func TestANamespaceThatNeverEnds(t *testing.T) {
	const reason = "Discovery failed for some groups"
	c := joinedCluster(t)
	answering(c, map[string]string{
		"delete": "",
		"get namespace": `{"metadata": {"name": "countersign"}, "status": {"phase": "Terminating", ` +
			`"conditions": [{"status": "True", "message": "` + reason + `"}]}}`,
	})
	failing(c, "wait")
	left, err := c.Uninstall(t.Context(), Departure{}, false)
	if err != nil || len(left) != 1 || !strings.Contains(left[0], reason) {
		t.Errorf("leaving left %q: %v; want success, and the namespace with its reason", left, err)
	}
	_, err = c.Plan(t.Context(), Options{CAPin: pin}, nil)
	if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), reason) {
		t.Errorf("joining: %v, want a refusal with the reason", err)
	}
}

func TestTheChartsOwnPodsAreNoObstacle(t *testing.T) {
	c := joinedCluster(t)
	answering(c, map[string]string{"get pods": `countersign/gw countersign/countersign-gateway csi.countersign.io
countersign/job countersign/default csi.countersign.io
shop/web shop/countersign-gateway other.io csi.countersign.io
shop/plain shop/default
shop/spire shop/default csi.spiffe.io
`})
	d, err := c.PlanLeave(t.Context(), nil)
	if want := []string{"countersign/job", "shop/web"}; err != nil || !slices.Equal(d.Pods, want) {
		t.Errorf("the obstacles are %q: %v; want %q", d.Pods, err, want)
	}
}

func TestAPersonHasTimeToLogIn(t *testing.T) {
	c := joinedCluster(t)
	ran := answering(c, map[string]string{"config view --minify --output": "kubelogin"})
	if err := c.LogIn(t.Context()); err != nil || !slices.Contains(*ran, "get --raw=/version "+loginTimeout) {
		t.Errorf("it ran %q: %v; want a request with %s", *ran, err, loginTimeout)
	}
}

func TestAwaitAgent(t *testing.T) {
	const (
		waiting = `{"status": {"containerStatuses": [{"image": "x/agent", "state": {"waiting": {"reason": %q}}}]}}`
		ready   = `{"spec": {"nodeName": "n1"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}`
		running = `{"spec": {"nodeName": "n1"}, "status": {"phase": "Running"}}`
	)
	for _, tc := range []struct {
		desired   int
		pod       string
		connected []string
		hadAgents bool
		want      string
	}{
		{1, "", []string{"n1"}, false, ""},
		{1, ready, []string{"n1"}, true, ""},
		{2, running, []string{"n2"}, true, "with the new settings"},
		{0, "", nil, false, "No node is eligible"},
		{1, "", nil, false, "Pod Security"},
		{1, fmt.Sprintf(waiting, "ImagePullBackOff"), nil, false, "The image x/agent cannot be pulled"},
		{1, fmt.Sprintf(waiting, "CrashLoopBackOff"), nil, false, "keep exiting"},
		{1, fmt.Sprintf(waiting, "ContainerCreating"), nil, false, "have not started"},
		{1, running, nil, false, "at localhost:1 (--server), but a loopback address"},
	} {
		synctest.Test(t, func(t *testing.T) {
			c, began := joinedCluster(t), time.Now()
			answering(c, map[string]string{
				"get daemonset": fmt.Sprintf(`{"status": {"desiredNumberScheduled": %d}}`, tc.desired),
				"get pods":      `{"items": [` + tc.pod + `]}`,
			})
			got := c.AwaitAgent(t.Context(), &Plan{hadAgents: tc.hadAgents, servers: []string{"localhost:1"}},
				20*time.Second, func(context.Context) ([]string, error) { return tc.connected, nil })
			wait := 20 * time.Second
			if tc.want == "" {
				wait = 0
			}
			if !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") || time.Since(began) != wait {
				t.Errorf("got %q after %v, want %q after %v", got, time.Since(began), tc.want, wait)
			}
		})
	}
}

func TestALoginCanAskWhileObjectsAreApplied(t *testing.T) {
	dir := t.TempDir()
	script := "#!/bin/sh\nread -r code; read -r objects <\"${2#--filename=}\"; echo \"$code $objects\"\n"
	if err := errors.Join(os.WriteFile(dir+"/kubectl", []byte(script), 0o700),
		os.WriteFile(dir+"/typed", []byte("123456\n"), 0o600)); err != nil {
		t.Fatal(err)
	}
	terminal, err := os.Open(dir + "/typed")
	if err != nil {
		t.Fatal(err)
	}
	defer terminal.Close()
	t.Setenv("PATH", dir)
	t.Setenv("TMPDIR", dir)
	out, err := Kubectl(terminal, func(string) {})(t.Context(), []byte("objects\n"), "apply")
	if want := "123456 objects\n"; err != nil || string(out) != want {
		t.Errorf("kubectl got %q: %v; want %q", out, err, want)
	}
	if files, _ := os.ReadDir(dir); len(files) != 2 {
		t.Errorf("the folder has %v, want no temporary file", files)
	}
}

func TestAClusterThatPublishesNoKeys(t *testing.T) {
	for says, advised := range map[string]bool{"Error from server (NotFound)": true, "connection refused": false} {
		c := clusterWith(t, nil)
		c.Kubectl = func(context.Context, []byte, ...string) ([]byte, error) { return nil, errors.New(says) }
		_, err := c.readIssuer(t.Context())
		if err == nil || strings.Contains(err.Error(), "--service-account-issuer") != advised {
			t.Errorf("kubectl says %q: got %v, want advice: %v", says, err, advised)
		}
	}
}
