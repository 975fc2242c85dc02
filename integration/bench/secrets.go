package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/bench/gauge"
)

const (
	benchSecret = "shop/password"
	secretBytes = 64
	// perFolder is how many of the many secrets share a prefix.
	perFolder = 1000
)

func (b *bench) secretGroups() []group {
	return []group{
		{[]string{"secret-version"}, b.secretVersion},
		{[]string{"secret-read", "secret-many"}, b.secretsMany},
	}
}

// secretAdmin connects to a member's admin socket, and makes sure of one secret that every workload may read.
func (s *stage) secretAdmin(ctx context.Context, member int) (adminv1.SecretsClient, error) {
	conn, err := grpc.NewClient("unix:"+s.c.Members[member].Socket,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, err
	}
	s.undo = append(s.undo, func() { conn.Close() })
	c := adminv1.NewSecretsClient(conn)
	if _, err := c.SetSecretPolicy(ctx, &adminv1.SecretPolicy{
		Prefix: "shop/", Id: "spiffe://" + trustDomain + "/*", Can: []string{"read"},
	}); err != nil {
		return nil, err
	}
	if _, err = putSecret(ctx, c, benchSecret); err != nil {
		return nil, err
	}
	return c, s.everywhere(ctx)
}

// everywhere returns once every member has all acknowledged writes, which an admin's read waits for.
func (s *stage) everywhere(ctx context.Context) error {
	for _, a := range s.admins {
		if _, err := a.ListKubeClusters(ctx, &adminv1.ListRequest{}); err != nil {
			return err
		}
	}
	return nil
}

func putSecret(ctx context.Context, c adminv1.SecretsClient, name string) (uint64, error) {
	res, err := c.PutSecret(ctx, &secretv1.PutRequest{Name: name, Value: make([]byte, secretBytes)})
	return res.GetVersion(), err
}

// broker reads secrets as an agent does.
type broker struct {
	conn *grpc.ClientConn
}

// brokers are connections to one member as agents of node-1.
func (s *stage) brokers(ctx context.Context, member int) (out []*broker, _ error) {
	for range callers {
		cl, err := s.c.NewClient(ctx, kubeCluster+"/node-1")
		if err != nil {
			return nil, err
		}
		conn, err := cl.Dial(s.c.Members[member].Address)
		if err != nil {
			return nil, err
		}
		s.undo, out = append(s.undo, func() { conn.Close() }), append(out, &broker{conn: conn})
	}
	return out, s.everywhere(ctx)
}

func readSecret(ctx context.Context, c *broker, ev *workloadv1.Evidence, name string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute) // an agent's reads have a deadline, which costs a timer
	defer cancel()
	res, err := secretv1.NewBrokerClient(c.conn).ReadSecret(ctx,
		&secretv1.ReadSecretRequest{Evidence: ev, Get: &secretv1.GetRequest{Name: name}})
	if err == nil && len(res.GetSecret().GetValue()) != secretBytes {
		err = fmt.Errorf("no value of %s: %s", name, res.GetRefused().GetMessage())
	}
	return err
}

// each calls f for the numbers from..to-1, on so many goroutines.
func each(ctx context.Context, from, to, atOnce int, f func(context.Context, int) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(atOnce)
	for i := from; i < to && ctx.Err() == nil; i++ {
		g.Go(func() error { return f(ctx, i) })
	}
	return g.Wait()
}

// secretVersion measures from the start of a put to the version's arrival on a workload's stream.
func (b *bench) secretVersion(ctx context.Context, s *stage) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	_, stop, err := s.openStream(ctx, "/reader")
	if err != nil {
		return err
	}
	defer stop()
	admin, err := s.secretAdmin(ctx, leader)
	if err != nil {
		return err
	}
	conn, _, err := workloadAPI(s.agent.Endpoint())
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := secretv1.NewSecretsClient(conn).Watch(asWorkload(ctx),
		&secretv1.WatchRequest{Names: []string{benchSecret}})
	if err != nil {
		return err
	}
	var samples []float64
	for i := range b.n(200, 20) + 1 {
		time.Sleep(25 * time.Millisecond) // each version meets an idle cluster
		start := time.Now()
		version, err := putSecret(ctx, admin, benchSecret)
		for u := (*secretv1.Update)(nil); err == nil && u.GetSecret().GetVersion() != version; {
			u, err = stream.Recv()
		}
		if err != nil {
			return err
		}
		if i > 0 { // the first opens the streams
			samples = append(samples, ms(time.Since(start)))
		}
	}
	got := spreadOf(samples)
	b.sample("SecretVersion", len(samples), got.p50, "p50-ms", got.p99, "p99-ms")
	b.result("secret-version").add(check{got: got.p50, bar: 20, moonshot: 5}, "p50 %.1f ms, p99 %.1f ms",
		got.p50, got.p99)
	return nil
}

func manyName(i int) string {
	return fmt.Sprintf("shop/team-%03d/secret-%03d", i/perFolder, i%perFolder)
}

// secretsMany fills the cluster in two steps, and measures one follower at each size.
func (b *bench) secretsMany(ctx context.Context, s *stage) error {
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	writer, err := s.secretAdmin(ctx, leader)
	if err != nil {
		return err
	}
	member := (leader + 1) % len(s.c.Members)
	_, empty, err := s.restarted(ctx, member)
	if err != nil {
		return err
	}
	many, have := b.result("secret-many"), 0
	for _, size := range []int{b.n(10_000, 1000), b.n(100_000, 10_000)} {
		start := time.Now()
		// The limit of secrets includes benchSecret.
		if err := each(ctx, have, size-1, 256, func(ctx context.Context, i int) error {
			_, err := putSecret(ctx, writer, manyName(i))
			return err
		}); err != nil {
			return err
		}
		b.say("%d secrets after %.1f s", size, time.Since(start).Seconds())
		have = size - 1
		if err := s.everywhere(ctx); err != nil {
			return err
		}
		took, mem, err := s.restarted(ctx, member)
		if err != nil {
			return err
		}
		list, err := b.listSecrets(ctx, s, member, size)
		if err != nil {
			return err
		}
		more := mem.Anon - empty.Anon
		b.sample(fmt.Sprint("Secrets/", size), 1, took.Seconds(), "start-s", more, "more-MiB", list, "list-ms")
		many.add(check{got: took.Seconds(), bar: 5}, "%d: start %.1f s", size, took.Seconds())
		many.add(check{got: more, bar: 100}, "%+.0f MiB (%+.0f with mapped files)", more, mem.RSS-empty.RSS)
		many.add(check{got: list, bar: 50}, "list %.1f ms", list)
		if err := b.readSecrets(ctx, s, member, have); err != nil {
			return err
		}
	}
	many.note("Values have %d bytes. Memory is a follower's after its restart, beside the same with one secret. "+
		"The list has %d names.", secretBytes, perFolder)
	return nil
}

// restarted restarts a member, and returns how long it took to be ready and its memory then.
func (s *stage) restarted(ctx context.Context, member int) (time.Duration, gauge.Memory, error) {
	m := s.c.Members[member]
	m.Stop()
	start := time.Now()
	if err := s.c.RestartMember(ctx, m); err != nil {
		return 0, gauge.Memory{}, err
	}
	took := time.Since(start)
	admin, stop, err := m.AdminConn() // the old connection would wait out its backoff
	if err != nil {
		return 0, gauge.Memory{}, err
	}
	s.admins[member], s.undo = admin, append(s.undo, stop)
	mem, err := gauge.MemoryOf(m.PID())
	return took, mem, err
}

// listSecrets returns the median time of listing one prefix, in milliseconds.
func (b *bench) listSecrets(ctx context.Context, s *stage, member, size int) (float64, error) {
	admin, err := s.secretAdmin(ctx, member)
	if err != nil {
		return 0, err
	}
	var samples []float64
	for i := range b.n(21, 5) {
		start := time.Now()
		res, err := admin.ListSecrets(ctx,
			&adminv1.ListSecretsRequest{Prefix: fmt.Sprintf("shop/team-%03d/", i*7%(size/perFolder))})
		if err != nil {
			return 0, err
		}
		if len(res.Secrets) < perFolder-1 {
			return 0, errors.New("the list is not complete")
		}
		samples = append(samples, ms(time.Since(start)))
	}
	return spreadOf(samples).p50, nil
}

// readSecrets measures reads that are spread over all secrets. Each writes an audit record and opens a value.
func (b *bench) readSecrets(ctx context.Context, s *stage, member, size int) error {
	conns, err := s.brokers(ctx, member)
	if err != nil {
		return err
	}
	tokens, err := s.pods(b.n(knownPods, 100))
	if err != nil {
		return err
	}
	load := &issueLoad{tokens: tokens}
	var next atomic.Int64
	read := func(ctx context.Context, c *broker) error {
		return readSecret(ctx, c, load.evidence(), manyName(int(next.Add(7919))%size))
	}
	if err := each(ctx, 0, len(tokens), callers, func(ctx context.Context, i int) error { // the member meets each token
		return read(ctx, conns[i%callers])
	}); err != nil {
		return err
	}
	// One of the samples may hold the Raft snapshot that follows the writes.
	samples := make([]work, b.n(7, 3))
	for i := range samples {
		w, err := perOp(ctx, s.c.Members[member].PID(), 2*time.Second, conns, 1, read)
		if err != nil {
			return err
		}
		b.sample(fmt.Sprint("SecretRead/", size+1), w.n, w.cost, "member-cpu-us", w.rate, "reads/s")
		samples[i] = w
	}
	slices.SortFunc(samples, func(x, y work) int { return cmp.Compare(x.cost, y.cost) })
	w := samples[len(samples)/2]
	b.result("secret-read").note("among %d: samples from %.0f to %.0f us", size+1, samples[0].cost,
		samples[len(samples)-1].cost)
	b.result("secret-read").add(check{},
		"among %d: %.0f us (%s; %.0f a second)", size+1, w.cost, sigs(w.cost, w.signature), w.rate)
	return nil
}
