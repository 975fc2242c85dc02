package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
)

// This file measures what an application's calls at the agent's socket cost. The caller is always another process of
// this program (see socketcaller.go), because the agent tells a pod from a plain process by what it finds in /proc.

const (
	socketConnectKey  = "socket-connect"
	socketProcessKey  = "socket-process"
	socketAudienceKey = "socket-audience"
	socketValidateKey = "socket-validate"
	socketSecretKey   = "socket-secret"
)

// socketRow is one kind of call.
type socketRow struct {
	key, name string
	servers   bool    // the servers take part, so their CPU time counts too
	pod       bool    // a pod is measured as the caller too
	spire     bool    // SPIRE has the same call
	moonshot  float64 // in signatures, for a plain process
}

// socketRows returns the rows in the order of their measurement. SPIRE needs about 31 sig to serve a new connection,
// and 46 for a new audience. The moonshots are 4 and 3.5 times less.
func socketRows() []socketRow {
	return []socketRow{
		{key: socketConnectKey, name: "ConnectAndFetch", pod: true, spire: true, moonshot: 7.8},
		{key: socketProcessKey, name: "NewProcess", spire: true},
		{key: socketAudienceKey, name: "NewAudience", servers: true, pod: true, spire: true, moonshot: 13},
		{key: socketValidateKey, name: "ValidateJWT", spire: true},
		{key: socketSecretKey, name: "SecretAtSocket", servers: true},
	}
}

// socketKeys returns the keys of all rows, or of those that SPIRE has too.
func socketKeys(onlySPIRE bool) (keys []string) {
	for _, row := range socketRows() {
		if row.spire || !onlySPIRE {
			keys = append(keys, row.key)
		}
	}
	return keys
}

// socketRig is an agent, ours or SPIRE's, and what its caller needs.
type socketRig struct {
	*bench
	prefix    string // of the samples' names
	processes *cluster.Cluster
	env       []string // of the caller
	agent     int      // its PID
	servers   []int
}

// socket measures a plain process, and then a pod. Each has its own agent, because one that lets processes play pods
// also reads each caller's environment, which a real agent does not.
func (b *bench) socket(ctx context.Context, s *stage) error {
	if _, err := s.secretAdmin(ctx, 0); err != nil {
		return err
	}
	if err := s.socketOfProcess(ctx); err != nil {
		return err
	}

	a, err := s.nodeAgent(ctx)
	if err != nil {
		return err
	}
	token, err := s.iss.Pod("shop", "caller", "node-1")
	if err != nil {
		return err
	}
	rig := &socketRig{bench: b, prefix: "Pod", processes: s.c, agent: a.PID(), servers: s.memberPIDs()}
	rig.env = append(callerEnv(a.Endpoint(), "/ns/shop/sa/caller"), "COUNTERSIGN_DEV_POD="+token)
	for _, row := range socketRows() {
		if !row.pod || !b.only.MatchString(row.key) {
			continue
		}
		text, _, err := rig.measure(ctx, row)
		if err != nil {
			return fmt.Errorf("%s, as a pod: %w", row.key, err)
		}
		b.result(row.key).add(check{}, "a pod: %s", text)
	}
	return nil
}

// socketOfProcess measures a plain process. It removes its entry afterwards, so that the pod has only one identity.
func (s *stage) socketOfProcess(ctx context.Context) error {
	entry, err := s.create(ctx, 0, "/caller", ownSelectors()...)
	if err != nil {
		return err
	}
	if err := s.everywhere(ctx); err != nil {
		return err
	}
	a, err := s.c.StartAgent(ctx, "")
	if err != nil {
		return err
	}
	defer a.Stop()

	rig := &socketRig{bench: s.bench, processes: s.c, agent: a.PID(), servers: s.memberPIDs()}
	rig.env = callerEnv(a.Endpoint(), "/caller")
	for _, row := range socketRows() {
		if !s.only.MatchString(row.key) {
			continue
		}
		text, sig, err := rig.measure(ctx, row)
		if err != nil {
			return fmt.Errorf("%s: %w", row.key, err)
		}
		s.result(row.key).add(check{got: sig.p50, best: sig.min, moonshot: row.moonshot}, "%s", text)
	}

	if err := s.remove(ctx, 0, entry); err != nil {
		return err
	}
	return s.everywhere(ctx)
}

func (s *spire) socket(ctx context.Context) error {
	if err := s.startAgent(ctx); err != nil {
		return err
	}
	rig := &socketRig{bench: s.bench, prefix: "SPIRE", processes: &s.processes, agent: s.agent.PID()}
	rig.env, rig.servers = callerEnv(s.endpoint(), "/cached"), []int{s.server.PID()}
	for _, row := range socketRows() {
		if !row.spire || !s.only.MatchString(row.key) {
			continue
		}
		text, _, err := rig.measure(ctx, row)
		if err != nil {
			return fmt.Errorf("%s: %w", row.key, err)
		}
		s.report(row.key, "%s", text)
	}
	return nil
}

// callerEnv tells a caller where its agent is, and the path of the only ID that it may get.
func callerEnv(endpoint, path string) []string {
	return []string{"SPIFFE_ENDPOINT_SOCKET=" + endpoint, "BENCH_WANT=spiffe://" + trustDomain + path}
}

// measure returns a row's figures as the table shows them, and its CPU time in signatures.
func (r *socketRig) measure(ctx context.Context, row socketRow) (text string, sig spread, err error) {
	sample := r.calls
	if row.key == socketProcessKey {
		sample = r.newProcesses
	}

	var costs, ratios, ofAgent, latencies []float64
	for i := range r.n(6, 4) {
		got, err := sample(ctx, row)
		if err != nil {
			return "", spread{}, err
		}
		if got.Signature == 0 {
			return "", spread{}, errNoMeter
		}
		if i == 0 { // caches and the heap's size settle
			continue
		}
		cost := got.Agent + got.Servers
		r.sample(r.prefix+row.name, got.Calls, got.Latency, "p50-ms", cost, "cpu-us/op", cost/got.Signature,
			"signatures/op", got.Agent/got.Signature, "agent-signatures/op")
		costs, latencies = append(costs, cost), append(latencies, got.Latency)
		ratios, ofAgent = append(ratios, cost/got.Signature), append(ofAgent, got.Agent/got.Signature)
	}

	latency, cost, sig := spreadOf(latencies).p50, figure(spreadOf(costs).p50), spreadOf(ratios)
	if row.servers {
		return fmt.Sprintf("p50 %.2f ms; CPU %s us (%.1f sig, of which the agent %.1f)", latency, cost, sig.p50,
			spreadOf(ofAgent).p50), sig, nil
	}
	return fmt.Sprintf("p50 %.2f ms; agent CPU %s us (%.1f sig)", latency, cost, sig.p50), sig, nil
}

// calls takes a sample from one caller that repeats the row's call.
func (r *socketRig) calls(ctx context.Context, row socketRow) (got socketSample, err error) {
	args := []string{"play-caller", row.key, strconv.Itoa(r.agent)}
	if row.servers {
		for _, pid := range r.servers {
			args = append(args, strconv.Itoa(pid))
		}
	}
	out, err := play(ctx, r.processes, r.env, args...)
	if err != nil {
		return got, err
	}
	if err := json.Unmarshal([]byte(out), &got); err != nil {
		return got, fmt.Errorf("the caller said: %s", out)
	}
	return got, nil
}

// newProcesses takes a sample from processes that each fetch one SVID, one after the other.
func (r *socketRig) newProcesses(ctx context.Context, _ socketRow) (socketSample, error) {
	before, err := gauge.CPU(r.agent)
	if err != nil {
		return socketSample{}, err
	}
	meter := gauge.Signing()
	defer meter.Signature()

	took := make([]float64, r.n(40, 10))
	for i := range took {
		d, err := timeFirstSVID(ctx, r.processes, r.env)
		if err != nil {
			return socketSample{}, err
		}
		took[i] = ms(d)
	}

	after, err := gauge.CPU(r.agent)
	return socketSample{
		Calls: len(took), Agent: us(after-before) / float64(len(took)), Signature: meter.Signature(),
		Latency: spreadOf(took).p50,
	}, err
}

// timeFirstSVID starts a process, and returns its time from connecting until it has its SVID.
func timeFirstSVID(ctx context.Context, c *cluster.Cluster, env []string) (time.Duration, error) {
	out, err := play(ctx, c, env, "play-pod")
	if err != nil {
		return 0, err
	}
	took, err := strconv.ParseInt(out, 10, 64)
	if err != nil {
		return 0, fmt.Errorf("the caller said: %s", out)
	}
	return time.Duration(took), nil
}

// play runs this program in another process, and returns what it printed.
func play(ctx context.Context, c *cluster.Cluster, env []string, args ...string) (string, error) {
	self, err := os.Executable()
	if err != nil {
		return "", fmt.Errorf("finding this program: %w", err)
	}
	var out bytes.Buffer
	p, err := c.Start(args[0], env, &out, slices.Concat([]string{self}, args)...)
	if err != nil {
		return "", err
	}
	select {
	case <-p.Done():
	case <-ctx.Done():
		return "", ctx.Err()
	}

	text := strings.TrimSpace(out.String())
	if p.Code() != 0 {
		return "", fmt.Errorf("the caller failed: %s", text)
	}
	return text, nil
}
