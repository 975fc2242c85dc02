package proxy

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/capture"
	"countersign.io/countersign/mesh/proxy/feed"
)

// The proxy serves real sockets, so it cannot run on a fake clock. The test therefore takes a context from the running
// proxy, and lets one of the proxy's tasks fail below that context on a fake clock.
func TestProxyReportsAFailingTask(t *testing.T) {
	r, contexts := newPodRig(t), make(chan context.Context, 1)
	r.pod.test = func(context.Context) error { return nil }
	r.pod.request = func(ctx context.Context) (*capture.Queue, error) {
		contexts <- context.WithoutCancel(ctx)
		return nil, nil
	}
	r.directory.set(mesh.Key{Namespace: "shop"}, &meshv1.Answer{
		About: &meshv1.Answer_Namespace{Namespace: &meshv1.Namespace{}},
	})
	r.run(false)
	r.svids <- authority()(dbID)
	r.rules <- &meshv1.RuleSet{Revoked: &meshv1.Revoked{}}
	r.rules <- wireSet("allow")
	probes := fmt.Sprint("127.0.0.1:", r.pod.ProbePort())
	awaitPage(t, probes, "/ready", "\nready\n")
	awaitPage(t, probes, "/metrics", "\ncountersign_proxy_tasks_failing 0\n")

	running := <-contexts
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(running)
		defer cancel()
		n := &podNetwork{applied: retry.NewSignal()}
		n.setStrict = func(context.Context, bool) error { return errors.New("a confidential detail") }
		go n.keepMode(ctx, quiet)
		n.rulesWritten(ctx, quiet)
		n.setMode(ctx, true, quiet)
		time.Sleep(task.ReportAfter + time.Second)

		ready, numbers := request(probes, "/ready")(), request(probes, "/metrics")()
		const note = "\ndegraded: the background task \"apply the namespace's mode to forwarded connections\""
		if !strings.HasPrefix(ready, "ready\n") || !strings.Contains(ready, note) {
			t.Errorf("/ready says %q, want ready and the note %q", ready, note)
		}
		if want := "\ncountersign_proxy_tasks_failing 1\n"; !strings.Contains(numbers, want) {
			t.Errorf("/metrics lacks %q:\n%s", want, numbers)
		}
		if strings.Contains(ready+numbers, "confidential") {
			t.Errorf("the port shows the error:\n%s%s", ready, numbers)
		}
	})
	awaitPage(t, probes, "/metrics", "\ncountersign_proxy_tasks_failing 0\n")
}

// A gateway without an agent has a note about the directory, so the failing task adds only to the gauge.
func TestGatewayCountsAMissingAgent(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "absent")
	synctest.Test(t, func(t *testing.T) {
		g := must(NewGateway(GatewayConfig{
			Listen: "127.0.0.1:0", Log: quiet,
			Endpoint: func() (string, error) { return "unix://" + socket, nil },
		}))
		defer g.Close()
		ctx, cancel := context.WithCancel(g.tasks.Context(t.Context()))
		defer cancel()
		go g.directory.Run(ctx, g.client, quiet, func(*feed.State) bool { return true })
		for want, wait := range []time.Duration{time.Minute, task.ReportAfter} {
			time.Sleep(wait)
			var numbers strings.Builder
			err := g.metrics.WriteText(&numbers)
			line := fmt.Sprintf("\ncountersign_gateway_tasks_failing %d\n", want)
			if err != nil || !strings.Contains(numbers.String(), line) {
				t.Errorf("the metrics lack %q: %v\n%s", line, err, &numbers)
			}
			if notes := g.notes(); len(notes) != 1 || strings.Contains(notes[0], "absent") {
				t.Errorf("the notes are %q, want one without the socket's path", notes)
			}
		}
	})
}
