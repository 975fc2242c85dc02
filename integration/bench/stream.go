package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/integration/bench/gauge"
)

// workloadAPI is a connection to an agent's socket, as any client makes one.
func workloadAPI(endpoint string) (*grpc.ClientConn, workload.SpiffeWorkloadAPIClient, error) {
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, nil, err
	}
	return conn, workload.NewSpiffeWorkloadAPIClient(conn), nil
}

// asWorkload is the header that the Workload API asks for.
func asWorkload(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true")
}

// watcher holds one FetchX509SVID stream open and says when each message came.
type watcher struct {
	updates chan update
	failed  chan error
}

type update struct {
	at  time.Time
	ids []string
}

func watch(ctx context.Context, c workload.SpiffeWorkloadAPIClient) (*watcher, error) {
	stream, err := c.FetchX509SVID(asWorkload(ctx), &workload.X509SVIDRequest{})
	if err != nil {
		return nil, err
	}
	w := &watcher{updates: make(chan update, 64), failed: make(chan error, 1)}
	go func() {
		for {
			m, err := stream.Recv()
			if err != nil {
				w.failed <- err
				return
			}
			u := update{at: time.Now()}
			for _, s := range m.Svids {
				u.ids = append(u.ids, s.SpiffeId)
			}
			select {
			case w.updates <- u:
			case <-ctx.Done():
				return
			}
		}
	}()
	return w, nil
}

// until waits for a message that has the ID, or has it no more, and returns when it came.
func (w *watcher) until(ctx context.Context, id string, there bool) (time.Time, error) {
	return w.await(ctx, 20*time.Second, func(ids []string) bool { return slices.Contains(ids, id) == there })
}

// await waits for a message with the wanted IDs, and returns when it came.
func (w *watcher) await(ctx context.Context, limit time.Duration, wanted func(ids []string) bool) (time.Time, error) {
	timeout := time.NewTimer(limit)
	defer timeout.Stop()
	for {
		select {
		case u := <-w.updates:
			if wanted(u.ids) {
				return u.at, nil
			}
		case err := <-w.failed:
			return time.Time{}, fmt.Errorf("the stream ended: %w", err)
		case <-timeout.C:
			return time.Time{}, fmt.Errorf("the change did not come on the stream within %v", limit)
		case <-ctx.Done():
			return time.Time{}, ctx.Err()
		}
	}
}

// openStream gives this process an identity and holds a stream for it.
func (s *stage) openStream(ctx context.Context, path string) (_ *watcher, stop func(), err error) {
	a, err := s.nodeAgent(ctx)
	if err != nil {
		return nil, nil, err
	}
	id, err := s.create(ctx, 0, path, ownSelectors()...)
	if err != nil {
		return nil, nil, err
	}
	conn, client, err := workloadAPI(a.Endpoint())
	if err != nil {
		return nil, nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	stop = func() { cancel(); conn.Close(); _ = s.remove(context.WithoutCancel(ctx), 0, id) }
	// The agent may be connected to a member that does not know the entry yet: then it is asked again.
	for range 50 {
		var w *watcher
		if w, err = watch(ctx, client); err == nil {
			if _, err = w.until(ctx, "spiffe://"+trustDomain+path, true); err == nil {
				return w, stop, nil
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
	stop()
	return nil, nil, fmt.Errorf("opening a stream: %w", err)
}

// pushTimes are milliseconds from before an operator's call until its answer, and until the message on the stream.
type pushTimes struct{ call, stream []float64 }

// pushes creates and deletes an entry n times.
func (s *stage) pushes(ctx context.Context, w *watcher, n int) (created, deleted pushTimes, err error) {
	return timePushes(ctx, w, n, 0,
		func(i int, path string) (string, error) {
			return s.create(ctx, i%len(s.admins), path, ownSelectors()...)
		},
		func(i int, id string) error { return s.remove(ctx, i%len(s.admins), id) })
}

// timePushes creates and deletes an entry n times, at our members or at SPIRE. A product that polls needs a random rest
// of up to its period before each change, or every change would come just after a poll.
func timePushes(ctx context.Context, w *watcher, n int, period time.Duration,
	create func(i int, path string) (id string, err error),
	remove func(i int, id string) error) (created, deleted pushTimes, err error) {
	rest := func() time.Time {
		if period > 0 {
			pause(ctx, rand.N(period))
		}
		return time.Now()
	}
	for i := range n {
		path := fmt.Sprintf("/pushed/%d/%d", time.Now().UnixNano(), i)
		begin := rest()
		id, err := create(i, path)
		if err != nil {
			return created, deleted, err
		}
		created.call = append(created.call, ms(time.Since(begin)))
		at, err := w.until(ctx, "spiffe://"+trustDomain+path, true)
		if err != nil {
			return created, deleted, fmt.Errorf("after creating an entry: %w", err)
		}
		created.stream = append(created.stream, ms(at.Sub(begin)))
		begin = rest()
		if err := remove(i, id); err != nil {
			return created, deleted, err
		}
		deleted.call = append(deleted.call, ms(time.Since(begin)))
		if at, err = w.until(ctx, "spiffe://"+trustDomain+path, false); err != nil {
			return created, deleted, fmt.Errorf("after deleting an entry: %w", err)
		}
		deleted.stream = append(deleted.stream, ms(at.Sub(begin)))
	}
	return created, deleted, nil
}

// push measures from an operator's call to a workload's open stream.
func (b *bench) push(ctx context.Context, s *stage) error {
	w, stop, err := s.openStream(ctx, "/push")
	if err != nil {
		return err
	}
	defer stop()
	if _, _, err := s.pushes(ctx, w, 5); err != nil {
		return err
	}
	n := b.n(200, 50)
	created, deleted, err := s.pushes(ctx, w, n)
	if err != nil {
		return err
	}
	for _, row := range []struct {
		key, name string
		times     pushTimes
	}{{"entry-created", "EntryCreatedToStream", created}, {"entry-deleted", "EntryDeletedToStream", deleted}} {
		p, c := spreadOf(row.times.stream), spreadOf(row.times.call)
		b.sample(row.name, n, p.p50, "p50-ms", p.p99, "p99-ms", p.max, "max-ms", c.p50, "call-p50-ms",
			c.max, "call-max-ms")
		r := b.result(row.key)
		r.add(check{got: p.p50, bar: 20, moonshot: 5}, "p50 %.1f ms", p.p50)
		r.add(check{got: p.p99, bar: 100}, "p99 %.1f ms", p.p99)
		r.note("fastest %.1f ms, slowest %.1f ms of %d; the operator has the answer after p50 %.1f ms, p99 %.1f ms",
			p.min, p.max, n, c.p50, c.p99)
	}
	return nil
}

// cached measures what an agent serves from what it holds, and its memory with that one identity.
func (b *bench) cached(ctx context.Context, s *stage) error {
	_, stop, err := s.openStream(ctx, "/cached")
	if err != nil {
		return err
	}
	defer stop()
	if b.only.MatchString("agent-memory") {
		m, err := b.agentAtRest(ctx, s.agent.PID())
		if err != nil {
			return err
		}
		b.sample("AgentMemory1Identity", 1, m.RSS, "rss-MiB", m.Anon, "anon-MiB", m.Peak, "peak-MiB")
		b.result("agent-memory").add(check{got: m.Anon, bar: 12, moonshot: 6}, "1: %v", m)
	}
	conn, client, err := workloadAPI(s.agent.Endpoint())
	if err != nil {
		return err
	}
	defer conn.Close()
	for _, row := range []struct {
		key, name      string
		p50, bar, moon float64
		f              func(context.Context) error
	}{
		{"cached-x509", "CachedX509", 0.4, 4, 2, func(ctx context.Context) error { return fetchX509(ctx, client) }},
		{"cached-jwt", "CachedJWT", 0, 0, 0, func(ctx context.Context) error {
			_, err := client.FetchJWTSVID(asWorkload(ctx), &workload.JWTSVIDRequest{Audience: []string{audience}})
			return err
		}},
	} {
		if !b.only.MatchString(row.key) {
			continue
		}
		latency, cost, sig, err := b.fetchCosts(ctx, row.name, s.agent.PID(), row.f)
		if err != nil {
			return fmt.Errorf("%s: %w", row.key, err)
		}
		r := b.result(row.key)
		r.add(check{got: latency, bar: row.p50}, "p50 %.2f ms", latency)
		r.add(check{got: sig.p50, best: sig.min, bar: row.bar, moonshot: row.moon}, "agent CPU %.0f us (%.1f sig)",
			cost, sig.p50)
	}
	return nil
}

// agentAtRest reads the memory of a small node's agent, before it has served thousands of calls.
func (b *bench) agentAtRest(ctx context.Context, pid int) (gauge.Memory, error) {
	pause(ctx, time.Duration(b.n(8, 3))*time.Second)
	return gauge.MemoryOf(pid)
}

// fetchCosts samples one caller's calls of an agent, ours or SPIRE's: the latency in milliseconds, and the agent's CPU
// time in microseconds and in signatures.
func (b *bench) fetchCosts(ctx context.Context, name string, pid int,
	f func(context.Context) error) (latency, cost float64, sigs spread, err error) {
	var costs, ratios, latencies []float64
	for i := range b.n(6, 3) {
		var took []float64
		w, err := perOp(ctx, pid, 1200*time.Millisecond, []int{0}, 1, func(ctx context.Context, _ int) error {
			begin := time.Now()
			err := f(ctx)
			took = append(took, ms(time.Since(begin)))
			return err
		})
		if err != nil {
			return 0, 0, spread{}, err
		}
		if i == 0 {
			continue
		}
		if w.signature == 0 {
			return 0, 0, spread{}, errNoMeter
		}
		p := spreadOf(took)
		b.sample(name, w.n, p.p50, "p50-ms", p.p99, "p99-ms", w.cost, "cpu-us/op", w.ratio(), "signatures/op")
		costs, ratios, latencies = append(costs, w.cost), append(ratios, w.ratio()), append(latencies, p.p50)
	}
	return spreadOf(latencies).p50, spreadOf(costs).p50, spreadOf(ratios), nil
}

func fetchX509(ctx context.Context, c workload.SpiffeWorkloadAPIClient) error {
	ctx, cancel := context.WithCancel(asWorkload(ctx))
	defer cancel()
	stream, err := c.FetchX509SVID(ctx, &workload.X509SVIDRequest{})
	if err != nil {
		return err
	}
	m, err := stream.Recv()
	if err == nil && len(m.Svids) == 0 {
		err = errors.New("no SVID in the answer")
	}
	return err
}

// pause lets processes come to rest.
func pause(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-ctx.Done():
	}
}
