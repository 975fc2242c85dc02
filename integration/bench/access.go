package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/bench/gauge"
)

// accessGroups measures the proxy and the rules.
func (b *bench) accessGroups() []group {
	on := withRig()
	return []group{
		{[]string{revokeDecideKey}, b.revokeDecide},
		{[]string{"intention-cut"}, on((*rig).cut)},
		{[]string{"proxy-connection"}, on(withoutPostQuantum((*rig).connections))},
		{[]string{"proxy-gib"}, on((*rig).bulk)},
		{[]string{"proxy-round-trip"}, on((*rig).roundTrip)},
		{[]string{"proxy-http"}, on((*rig).request)},
		{[]string{"proxy-grpc"}, on((*rig).grpcCall)},
		{[]string{"proxy-memory"}, on((*rig).memory)},
		{[]string{"envoy-connection-pq"}, on(besideEnvoy((*rig).connections))},
		{[]string{"envoy-connection"}, on(withoutPostQuantum(besideEnvoy((*rig).connections)))},
		{[]string{"envoy-round-trip"}, on(besideEnvoy((*rig).roundTrip))},
		{[]string{"envoy-http"}, on(besideEnvoy((*rig).request))},
		{[]string{"envoy-grpc"}, on(besideEnvoy((*rig).grpcCall))},
		{[]string{envoyMemoryKey}, on(besideEnvoy((*rig).memoryBesideRival))},
		{[]string{"authz"}, on((*rig).authz)},
	}
}

// cut measures from before the operator's call until the client behind the outbound proxy sees the reset.
func (r *rig) cut(ctx context.Context) error {
	p, err := r.startPair(r.countersign, r.echo, nil)
	if err != nil {
		return err
	}
	defer p.stop()
	var admins []adminv1.IntentionsClient
	for _, m := range r.c.Members {
		conn, err := grpc.NewClient("unix:"+m.Socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return err
		}
		defer conn.Close()
		admins = append(admins, adminv1.NewIntentionsClient(conn))
	}
	var samples []float64
	for i := range r.n(200, 30) {
		took, err := cutOnce(ctx, p, admins[i%len(admins)])
		if err != nil {
			return err
		}
		samples = append(samples, ms(took))
	}
	s, res := spreadOf(samples), r.result("intention-cut")
	r.sample("IntentionCut", len(samples), s.p50, "p50-ms", s.p99, "p99-ms")
	res.add(check{got: s.p50, bar: 50, moonshot: 5}, "p50 %.1f ms", s.p50)
	res.add(check{got: s.p99, bar: 50}, "p99 %.1f ms", s.p99)
	return retryFor(10*time.Second, func() error { return roundTrips(p.address, 1) })
}

func cutOnce(ctx context.Context, p pair, admin adminv1.IntentionsClient) (took time.Duration, err error) {
	var c net.Conn
	if err := retryFor(10*time.Second, func() error { c, err = dialEcho(p.address, 1); return err }); err != nil {
		return 0, err
	}
	defer c.Close()
	begin, ended := time.Now(), make(chan time.Duration, 1)
	var readErr error
	go func() {
		_, readErr = c.Read(make([]byte, 1))
		ended <- time.Since(begin)
	}()
	made, err := admin.CreateIntention(ctx, &adminv1.PutIntentionRequest{
		Intention: &meshv1.Intention{From: callerID, To: serviceID, Action: string(identity.Deny)},
	})
	if err != nil {
		return 0, fmt.Errorf("creating the deny: %w", err)
	}
	took = <-ended
	_, err = admin.DeleteIntention(ctx, &adminv1.IntentionRequest{Id: made.GetIntention().GetId()})
	if !errors.Is(readErr, syscall.ECONNRESET) {
		return 0, fmt.Errorf("the denied connection was not reset: %v", readErr)
	}
	return took, err
}

// memory measures a copy of the program that was written as a package manager or a container runtime writes it. The
// linker's own output lies in large folios of the page cache, which newer kernels map whole.
func (r *rig) memory(context.Context) error {
	installed := *r
	installed.program = filepath.Join(r.c.Dir, "installed-agent")
	if err := installProgram(r.program, installed.program); err != nil {
		return err
	}
	return installed.growingMemory()
}

// growingMemory opens more and more connections, and reads the memory of the larger end.
func (r *rig) growingMemory() error {
	p, err := r.startPair(r.countersign, r.echo, nil)
	if err != nil {
		return err
	}
	defer p.stop()
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		return err
	}
	inUse, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		return err
	}
	// Both ends of each connection are in this process.
	res, most := r.result("proxy-memory"), min(10_000, (int(files.Cur)-len(inUse))/2-25)
	if most < 2000 {
		return fmt.Errorf("a process may open only %d files: raise ulimit -Hn to 21000", files.Max)
	} else if most < 10_000 {
		res.note("%d connections, because a process may open only %d files here", most, files.Max)
	}
	conns, open := make([]net.Conn, most), 0
	defer func() {
		for _, c := range conns {
			if c != nil {
				c.Close()
			}
		}
	}()
	var before, slope float64
	for step, n := range []int{100, 1000, most} {
		var g errgroup.Group
		g.SetLimit(4)
		for i := open; i < n; i++ {
			g.Go(func() (err error) { conns[i], err = dialEcho(p.address, 1); return err })
		}
		err := g.Wait()
		in, inErr := gauge.MemoryOf(p.in.PID())
		out, outErr := gauge.MemoryOf(p.out.PID())
		if err := errors.Join(err, inErr, outErr); err != nil {
			return err
		}
		m := in.Max(out)
		each := (m.Anon - before) * 1024 / float64(n-open)
		r.sample(fmt.Sprint("ProxyMemory/", n), n, m.Anon, "anon-MiB", m.RSS, "rss-MiB")
		if step == 0 {
			res.add(check{}, "%v", m)
		} else {
			res.add(check{got: each, bar: 1.2 * slope}, "%v, %.0f KiB per further connection", m, each)
			slope = each
		}
		res.note("%d connections: inbound %v, outbound %v", n, in, out)
		before, open = m.Anon, n
	}
	return nil
}
