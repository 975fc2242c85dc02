package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	svidv1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/svid/v1"

	"countersign.io/countersign/integration/bench/gauge"
)

// This file measures SPIRE for the rows that compare with it. Each figure comes from the function that also measures
// Countersign.

// spirePoll is how often SPIRE's server reloads its entries and its agent asks for them, by default.
const spirePoll = 5 * time.Second

// spirePrograms are SPIRE's programs, which the user provides.
type spirePrograms struct{ server, agent, version string }

// spireFromEnv returns nil if the environment names no programs.
func spireFromEnv(ctx context.Context) (*spirePrograms, error) {
	p := &spirePrograms{server: os.Getenv("SPIRE_SERVER"), agent: os.Getenv("SPIRE_AGENT")}
	if p.server == "" && p.agent == "" {
		return nil, nil
	}
	if p.server == "" || p.agent == "" {
		return nil, errors.New("set both SPIRE_SERVER and SPIRE_AGENT to SPIRE's programs, or neither")
	}
	version, err := exec.CommandContext(ctx, p.server, "--version").CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("running SPIRE_SERVER: %w", err)
	}
	if err := exec.CommandContext(ctx, p.agent, "--version").Run(); err != nil {
		return nil, fmt.Errorf("running SPIRE_AGENT: %w", err)
	}
	// A build from a release's source, outside git, adds this suffix.
	p.version = strings.TrimSuffix(firstLine(strings.TrimSpace(string(version))), "-dev-unk")
	return p, nil
}

// measureSPIRE takes SPIRE through the steps of our first two stages, in the same order.
func (b *bench) measureSPIRE(ctx context.Context) (failed bool) {
	if b.spire == nil {
		return false
	}
	s := &spire{bench: b, folder: "spire"}
	defer s.close()
	for _, step := range []struct {
		keys []string
		run  func(context.Context) error
	}{
		{[]string{"member-memory"}, s.serverMemory},
		{[]string{"cached-x509", "agent-memory"}, s.cached},
		{[]string{"entry-created", "entry-deleted"}, s.push},
		{[]string{"x509-batch", "x509-single", "jwt", "member-peak"}, s.issuance},
		{socketKeys(true), s.socket},
	} {
		if !slices.ContainsFunc(step.keys, b.only.MatchString) {
			continue
		}
		b.say("measuring SPIRE for %s", strings.Join(step.keys, ", "))
		err := s.startServer(ctx)
		if err == nil {
			err = step.run(ctx)
		}
		if err != nil {
			b.say("FAILED SPIRE for %s: %v\n%s", strings.Join(step.keys, ", "), err, s.logs())
			return true
		}
	}
	return false
}

func (s *spire) report(key, format string, args ...any) {
	s.result(key).peer = fmt.Sprintf("SPIRE %s, same run: ", s.spire.version) + fmt.Sprintf(format, args...)
}

func (s *spire) serverMemory(ctx context.Context) error {
	pause(ctx, s.restOfServer())
	m, err := gauge.MemoryOf(s.server.PID())
	if err != nil {
		return err
	}
	s.sample("SPIREServerMemoryIdle", 1, m.RSS, "rss-MiB", m.Anon, "anon-MiB", m.Peak, "peak-MiB")
	s.report("member-memory", "%v", m)
	return nil
}

func (s *spire) cached(ctx context.Context) error {
	if err := s.startAgent(ctx); err != nil {
		return err
	}
	if s.only.MatchString("agent-memory") {
		m, err := s.agentAtRest(ctx, s.agent.PID())
		if err != nil {
			return err
		}
		s.sample("SPIREAgentMemory1Identity", 1, m.RSS, "rss-MiB", m.Anon, "anon-MiB", m.Peak, "peak-MiB")
		s.report("agent-memory", "1: %v", m)
	}
	if !s.only.MatchString("cached-x509") {
		return nil
	}
	conn, client, err := workloadAPI(s.endpoint())
	if err != nil {
		return err
	}
	defer conn.Close()
	latency, cost, sig, err := s.fetchCosts(ctx, "SPIRECachedX509", s.agent.PID(),
		func(ctx context.Context) error { return fetchX509(ctx, client) })
	if err != nil {
		return err
	}
	s.report("cached-x509", "p50 %.2f ms; agent CPU %.0f us (%.1f sig)", latency, cost, sig.p50)
	return nil
}

func (s *spire) push(ctx context.Context) error {
	if err := s.startAgent(ctx); err != nil {
		return err
	}
	n := s.n(10, 2) // each takes about 15 s
	created, deleted, err := timePushes(ctx, s.stream, n, spirePoll,
		func(_ int, path string) (string, error) { return s.createOwn(ctx, path) },
		func(_ int, id string) error { return s.deleteEntry(ctx, id) })
	if err != nil {
		return err
	}
	report := func(key, name string, times pushTimes) {
		p := spreadOf(times.stream)
		s.sample(name, n, p.p50, "p50-ms", p.max, "max-ms")
		s.report(key, "p50 %.1f s; at most %.1f s", p.p50/1000, p.max/1000)
	}
	report("entry-created", "SPIREEntryCreatedToStream", created)
	report("entry-deleted", "SPIREEntryDeletedToStream", deleted)
	return nil
}

func (s *spire) issuance(ctx context.Context) error {
	var conns []*spireCaller
	for range callers {
		c, err := s.newCaller(ctx, knownPods/callers)
		if err != nil {
			return err
		}
		conns = append(conns, c)
	}
	for _, c := range conns { // until the server has reloaded its entries
		if err := s.soon(ctx, func() error { return c.x509(ctx, len(c.entries)) }); err != nil {
			return err
		}
	}
	var peak gauge.Memory
	for _, row := range []struct {
		key, name string
		ops       int
		f         func(context.Context, *spireCaller) error
	}{
		{"x509-batch", "SPIREX509Batch50", batch, func(ctx context.Context, c *spireCaller) error {
			return c.x509(ctx, batch)
		}},
		{"x509-single", "SPIREX509Single", 1, func(ctx context.Context, c *spireCaller) error {
			return c.x509(ctx, 1)
		}},
		{"jwt", "SPIREJWT", 1, func(ctx context.Context, c *spireCaller) error { return c.jwt(ctx) }},
	} {
		if !s.only.MatchString(row.key) && !s.only.MatchString("member-peak") {
			continue
		}
		m, err := gauge.PeakDuring(s.server.PID(), func() error {
			cost, sig, _, err := issueCosts(ctx, s.bench, row.name, s.server.PID(), conns, row.ops, row.f)
			if err == nil {
				s.report(row.key, "%.1f sig (%.0f us)", sig.p50, cost)
			}
			return err
		})
		if err != nil {
			return fmt.Errorf("%s: %w", row.key, err)
		}
		peak = peak.Max(m)
	}
	s.report("member-peak", "%v", peak)
	return nil
}

// spireCaller is an attested agent that only asks for SVIDs. It is for one goroutine.
type spireCaller struct {
	client  svidv1.SVIDClient
	csr     []byte
	entries []string
	next    int
}

func (c *spireCaller) entry() string {
	c.next++
	return c.entries[c.next%len(c.entries)]
}

// x509 asks for n SVIDs in one call.
func (c *spireCaller) x509(ctx context.Context, n int) error {
	req := &svidv1.BatchNewX509SVIDRequest{}
	for range n {
		req.Params = append(req.Params, &svidv1.NewX509SVIDParams{EntryId: c.entry(), Csr: c.csr})
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	res, err := c.client.BatchNewX509SVID(ctx, req)
	if err != nil {
		return err
	}
	if len(res.Results) != n {
		return fmt.Errorf("%d results for %d requests", len(res.Results), n)
	}
	for _, r := range res.Results {
		if len(r.Svid.GetCertChain()) == 0 {
			return fmt.Errorf("no SVID: %s", r.Status.GetMessage())
		}
	}
	return nil
}

func (c *spireCaller) jwt(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	res, err := c.client.NewJWTSVID(ctx, &svidv1.NewJWTSVIDRequest{EntryId: c.entry(), Audience: []string{audience}})
	if err == nil && res.Svid.GetToken() == "" {
		err = errors.New("no JWT-SVID in the answer")
	}
	return err
}
