// Command demo shows the product's main job in half a minute: three CA members, a node agent and two pods as separate
// processes; the pods get SVIDs from the agent's socket and talk mutual TLS; intentions decide between two proxies; the
// root of trust is replaced; the leader is killed; nothing stops.
//
//	make demo            builds it beside the programs that it starts, runs it, and cleans up
//	KEEP=1 make demo     leaves everything running and prints what to try
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/issuer"
	"countersign.io/countersign/internal/text/prose"
)

const (
	trustDomain = "demo.test"
	kubeNode    = "demo/node-1"
	talk        = 3 * time.Second  // of handshakes before the root is replaced
	show        = 14 * time.Second // and after the leader's death
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	err := run(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "\nThe demo failed:", err)
		os.Exit(1)
	}
}

// stage is the demo's state, all of it on one goroutine but the pods' reports.
type stage struct {
	start time.Time
	c     *cluster.Cluster
	pods  []*pod
}

func (s *stage) say(what, format string, args ...any) {
	fmt.Printf("%6.1fs  %-18s %s\n", time.Since(s.start).Seconds(), what, fmt.Sprintf(format, args...))
}

func run(ctx context.Context) error {
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("finding the programs: %w", err)
	}
	bin := filepath.Dir(self)
	if _, err := os.Stat(filepath.Join(bin, "countersign")); err != nil {
		return fmt.Errorf("%w. To build the programs, run: `make demo`", err)
	}
	dir, err := os.MkdirTemp("", "cs-demo-")
	if err != nil {
		return fmt.Errorf("creating a temporary directory: %w", err)
	}
	defer os.RemoveAll(dir)
	fmt.Println("Countersign demo: three CA members, one node agent, two pods, all on this machine.")
	s := &stage{start: time.Now(), c: &cluster.Cluster{
		Dir: dir, Bin: bin, TrustDomain: trustDomain,
		// Ten seconds, so that rotations can be seen. An hour is the default.
		ServerYAML: "x509_ttl: 10s\nmax_staleness: 1m\nlog: {level: warn}\n", AgentYAML: "log: {level: warn}\n",
	}}
	defer s.c.Close()
	if err := s.play(ctx); err != nil {
		s.logs()
		return err
	}
	if os.Getenv("KEEP") != "" {
		s.keep(ctx)
	}
	return nil
}

// play is the demo, in order.
func (s *stage) play(ctx context.Context) error {
	for i := range 3 {
		m, err := s.c.StartMember(ctx)
		if err != nil {
			return err
		}
		how := "joined with a one-time token"
		if i == 0 {
			how = "bootstrapped trust domain " + trustDomain
		}
		s.say("member "+m.Name, "%s (pid %d, %s)", how, m.PID(), m.Address)
	}
	iss, err := issuer.New(s.c.Dir)
	if err != nil {
		return err
	}
	if _, err := s.c.Admin(ctx, "kube", "add", "demo", "--issuer", iss.URL, "--jwks-file", iss.JWKSFile); err != nil {
		return err
	}
	s.say("token issuer",
		"DEVELOPMENT ONLY: simulates a Kubernetes API server, registered as Kubernetes cluster \"demo\"")
	a, err := s.c.StartAgent(ctx, kubeNode, "--insecure-dev-pods", iss.Tokens)
	if err != nil {
		return err
	}
	s.say("node agent", "attested with a one-time token for node %s; serves %s", kubeNode, a.Socket)
	if err := s.startPods(ctx, iss, a); err != nil {
		return err
	}
	if err := s.until(ctx, talk, "talking"); err != nil {
		return err
	}
	if err := s.c.AllVote(ctx); err != nil { // a new member votes only after it has been stable for two seconds
		return err
	}
	if err := s.showAccess(ctx, iss); err != nil {
		return err
	}
	if err := s.showSecret(ctx, iss); err != nil {
		return err
	}
	if err := s.rotateRoot(ctx); err != nil {
		return err
	}
	failover, err := s.killLeader(ctx)
	if err != nil {
		return err
	}
	if err := s.until(ctx, show, "talking"); err != nil {
		return err
	}
	return s.sum(failover)
}

func (s *stage) startPods(ctx context.Context, iss *issuer.Issuer, a *cluster.Agent) error {
	addr, err := cluster.FreeAddress()
	if err != nil {
		return err
	}
	for _, p := range []struct {
		name string
		args []string
	}{
		{"backend", []string{"-listen", addr, "-peer", podID("frontend")}},
		{"frontend", []string{"-dial", addr, "-peer", podID("backend")}},
	} {
		token, err := iss.Pod("shop", p.name, "node-1")
		if err != nil {
			return err
		}
		pod := newPod(s, p.name)
		argv := append([]string{filepath.Join(s.c.Bin, "workload")}, p.args...)
		if pod.Process, err = s.c.Start(p.name,
			[]string{"SPIFFE_ENDPOINT_SOCKET=" + a.Endpoint(), "COUNTERSIGN_DEV_POD=" + token}, pod,
			argv...); err != nil {
			return err
		}
		s.pods = append(s.pods, pod)
		if err := pod.wait(ctx, func() bool { return pod.rotations() >= 0 }); err != nil {
			return err
		}
	}
	client := s.pods[1]
	if err := client.wait(ctx, func() bool { return client.handshakes() > 0 }); err != nil {
		return err
	}
	s.say("mutual TLS", "frontend -> backend: each verified the other's SPIFFE ID; continuing at 20 handshakes a "+
		"second")
	return nil
}

// rotateRoot replaces the key that everybody trusts, under load.
func (s *stage) rotateRoot(ctx context.Context) error {
	s.say("bundle rotate",
		"rotating the root CA: distribute the new root, start signing with it, then replace all SVIDs from the old "+
			"root")
	began, before := time.Now(), s.pods[1].handshakes()
	if _, err := s.c.Admin(ctx, "bundle", "rotate", "--taint", "--watch"); err != nil {
		return err
	}
	s.say("old root revoked", "after %.1f s, when all its SVIDs had been replaced; %d handshakes in the meantime",
		time.Since(began).Seconds(), s.pods[1].handshakes()-before)
	return nil
}

// killLeader kills the leader and returns how long there was no leader.
func (s *stage) killLeader(ctx context.Context) (time.Duration, error) {
	leader := s.c.Leader(ctx)
	if leader == nil {
		return 0, errors.New("the cluster has no leader")
	}
	before := s.pods[1].handshakes()
	leader.Kill()
	killed := time.Now()
	s.say("kill -9", "the leader, %s (pid %d)", leader.Name, leader.PID())
	for {
		if next := s.c.Leader(ctx); next != nil && next != leader {
			took := time.Since(killed)
			s.say("new leader", "%s, seen after %.1f s; %d handshakes in the meantime",
				next.Name, took.Seconds(), s.pods[1].handshakes()-before)
			return took, nil
		}
		if time.Since(killed) > 20*time.Second {
			return 0, errors.New("no new leader within 20 s")
		}
		select {
		case <-ctx.Done():
			return 0, ctx.Err()
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// until lets the pods talk for a while and fails as soon as one of the processes ends.
func (s *stage) until(ctx context.Context, d time.Duration, what string) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-s.pods[0].Done():
		return fmt.Errorf("%s: the backend exited", what)
	case <-s.pods[1].Done():
		return fmt.Errorf("%s: the frontend exited", what)
	case <-s.c.Agents[0].Done():
		return fmt.Errorf("%s: the agent exited", what)
	case <-t.C:
		return nil
	}
}

func (s *stage) sum(failover time.Duration) error {
	ok, failed := s.pods[1].handshakes(), s.pods[1].failures()
	fmt.Printf("\n  Handshakes:       %d succeeded, %d failed\n", ok, failed)
	for _, p := range s.pods {
		fmt.Printf("  SVID rotations:   %d for %s, each with a new key\n", p.rotations(), p.name)
	}
	fmt.Printf("  Leader failover:  %.1f s\n", failover.Seconds())
	switch {
	case failed > 0:
		return fmt.Errorf("%s failed, expected none", prose.Count(failed, "handshake", "handshakes"))
	case ok < 100:
		return fmt.Errorf("too few handshakes succeeded (%d, expected at least 100)", ok)
	case s.pods[0].rotations() < 2 || s.pods[1].rotations() < 2:
		return errors.New("fewer than two rotations were seen")
	}
	fmt.Println("\nSuccess: no handshake failed during the SVID rotations, the root rotation or the leader failover.")
	return nil
}

// keep leaves the demo running until the user ends it.
func (s *stage) keep(ctx context.Context) {
	live := s.c.Members[0]
	for _, m := range s.c.Members {
		if !m.Exited() {
			live = m
			break
		}
	}
	bin := s.c.Bin
	fmt.Printf(`
Everything is still running (KEEP=1). In another terminal:

  export COUNTERSIGN_ADMIN_SOCKET=%s
  %s/countersign status
  %s/countersign agent list
  %s/countersign entry create -s k8s:sa:frontend --id spiffe://%s/web --dns web.shop.svc

  export SPIFFE_ENDPOINT_SOCKET=%s COUNTERSIGN_DEV_POD=%s
  %s/countersign-agent fetch x509
  %s/countersign-agent watch

Interrupt (Ctrl-C) to end it all and clean up.
`, live.Socket, bin, bin, bin, trustDomain, s.c.Agents[0].Endpoint(), filepath.Join(s.c.Dir, "tokens", "frontend"), bin, bin)
	<-ctx.Done()
}

// logs prints the end of every log when the demo failed.
func (s *stage) logs() {
	files, _ := filepath.Glob(filepath.Join(s.c.Dir, "*", "log"))
	for _, f := range files {
		data, err := os.ReadFile(f)
		if err != nil {
			continue
		}
		lines := strings.Split(strings.TrimSpace(string(data)), "\n")
		fmt.Fprintf(os.Stderr, "\n--- %s\n%s\n", f, strings.Join(lines[max(0, len(lines)-15):], "\n"))
	}
}
