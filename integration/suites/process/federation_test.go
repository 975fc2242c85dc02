//go:build integration

package process

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/issuer"
)

// domain is a trust domain of three members behind a balancer, with an agent.
type domain struct {
	*harness.World
	agent *cluster.Agent
}

func newDomain(t *testing.T, ctx context.Context, name string) *domain {
	t.Helper()
	dir, err := os.MkdirTemp("", "cs-") // short: sockets live in it
	if err != nil {
		t.Fatal(err)
	}
	b := harness.NewBalancer(t)
	d := &domain{World: &harness.World{T: t, Ctx: ctx,
		Cluster: &cluster.Cluster{Dir: dir, Bin: harness.Bin, TrustDomain: name}}}
	t.Cleanup(func() {
		d.Close()
		if t.Failed() {
			d.Logs()
		}
		os.RemoveAll(dir)
	})
	for range 3 {
		port := harness.FreeAddress(t)
		// Half of an SVID's lifetime must outlast an outage of all members, whose restart is slow on a busy machine.
		d.ServerYAML = fmt.Sprintf("x509_ttl: 40s\njwt_ttl: 8s\nmax_staleness: 1m\npublic: {listen: %q, url: %q}\n"+
			"federation: {refresh_hint: 1s}\noidc: {off: true}\n", port, "https://"+b.L.Addr().String())
		if _, err := d.StartMember(ctx); err != nil {
			t.Fatal(err)
		}
		b.Mu.Lock()
		b.Ports = append(b.Ports, port)
		b.Mu.Unlock()
	}
	if err := d.AllVote(ctx); err != nil {
		t.Fatal(err)
	}
	if d.Iss, err = issuer.New(dir); err != nil {
		t.Fatal(err)
	}
	d.MustAdmin("kube", "add", "test", "--issuer", d.Iss.URL, "--jwks-file", d.Iss.JWKSFile)
	d.agent = d.World.Agent()
	return d
}

// partner polls the status of the relationship with another trust domain until ok accepts it.
func (d *domain) partner(other *domain, what string, ok func(harness.Relationship) error) {
	d.T.Helper()
	d.Eventually(d.TrustDomain+": "+what, func() error {
		out, err := d.Admin(d.Ctx, "federation", "show", other.TrustDomain, "-o", "json")
		if err != nil {
			return err
		}
		var r harness.Relationship
		harness.ParseJSON(d.T, out, &r)
		if r.Status == nil {
			return errors.New("the status is not known: " + out)
		}
		return ok(r)
	})
}

func refreshedSince(at time.Time) func(harness.Relationship) error {
	return func(r harness.Relationship) error {
		if !r.Status.LastSuccess.After(at) || r.Status.LastError != "" {
			return fmt.Errorf("%+v", *r.Status)
		}
		return nil
	}
}

// workload starts a pod's program that federates with the other trust domain.
func (d *domain) workload(other *domain, name, peer string, args ...string) *harness.EventLog {
	d.T.Helper()
	d.CreateEntry("-s", "k8s:ns:shop", "-s", "k8s:sa:"+name, "--id", "spiffe://"+d.TrustDomain+"/"+name,
		"--federates-with", other.TrustDomain)
	token, err := d.Iss.Pod("shop", name, "node-1")
	if err != nil {
		d.T.Fatal(err)
	}
	log := harness.NewEventLog()
	argv := append([]string{filepath.Join(harness.Bin, "workload"), "-peer", "spiffe://" + other.TrustDomain + "/" +
		peer},
		args...)
	if _, err := d.Start(name, []string{"SPIFFE_ENDPOINT_SOCKET=" + d.agent.Endpoint(), "COUNTERSIGN_DEV_POD=" + token},
		log, argv...); err != nil {
		d.T.Fatal(err)
	}
	log.Wait(d.T, d.Ctx, "the SVID of "+name, func(e *harness.EventLog) bool { return e.SVIDs >= 1 })
	return log
}

// exchange has a workload of each side verify JWT-SVIDs of the other's, until stop is called.
func exchange(t *testing.T, ctx context.Context, a, b *domain) (stop func() int) {
	t.Helper()
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	n := 0
	sides := []*domain{a, b}
	var clients []*workloadapi.Client
	for _, d := range sides {
		c, err := workloadapi.New(ctx, workloadapi.WithAddr(d.agent.Endpoint()))
		if err != nil {
			t.Fatal(err)
		}
		clients = append(clients, c)
	}
	once := func(n int) error {
		from, to := clients[n%2], clients[1-n%2]
		svid, err := from.FetchJWTSVID(ctx, jwtsvid.Params{Audience: "audience-" + strconv.Itoa(n/20)})
		if err == nil {
			_, err = to.ValidateJWTSVID(ctx, svid.Marshal(), svid.Audience[0])
		}
		return err
	}
	for n := range sides {
		sides[n].Eventually("a JWT-SVID is had, and verified on the other side", func() error { return once(n) })
	}
	wg.Go(func() {
		for ; harness.Pause(ctx, 50*time.Millisecond); n++ {
			if err := once(n); err != nil && ctx.Err() == nil {
				t.Errorf("exchanging JWT-SVID %d: %v", n, err)
				return
			}
		}
	})
	return func() int {
		cancel()
		wg.Wait()
		for _, c := range clients {
			c.Close()
		}
		return n
	}
}

// untilPartnerFaults waits until the leader's metrics report so many unreachable partners.
func (d *domain) untilPartnerFaults(want int) {
	d.T.Helper()
	d.Eventually(fmt.Sprintf("the leader reports %d unreachable partners", want), func() error {
		leader := d.Leader(d.Ctx)
		if leader == nil {
			return errors.New("no leader")
		}
		if got, ok := d.Metric(leader.Health, "countersign_federation_faults"); !ok || got != float64(want) {
			return fmt.Errorf("countersign_federation_faults is %v (present: %t)", got, ok)
		}
		return nil
	})
}

// TestFederation: two trust domains of three members each, set up by one string each way. Workloads of each talk to
// those of the other by mutual TLS, and verify each other's JWT-SVIDs, while both replace their authorities, one's
// members are away for a time, and the other's leader dies. No handshake fails, and no token.
func TestFederation(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 6*time.Minute)
	t.Cleanup(cancel)
	a, b := newDomain(t, ctx, "left.test"), newDomain(t, ctx, "right.test")
	toA, err := b.Admin(ctx, "federation", "accept", a.MustAdmin("federation", "invite"))
	if err != nil {
		t.Fatal(err)
	}
	a.MustAdmin("federation", "accept", "--no-token", toA)
	start := time.Now()
	a.partner(b, "the partner's bundle is refreshed", refreshedSince(start))
	b.partner(a, "the partner's bundle is refreshed", refreshedSince(start))

	var callers []*harness.EventLog
	for _, x := range []struct{ from, to *domain }{{a, b}, {b, a}} {
		addr := harness.FreeAddress(t)
		x.to.workload(x.from, "backend", "frontend", "-listen", addr)
		callers = append(callers, x.from.workload(x.to, "frontend", "backend", "-dial", addr, "-interval", "40ms"))
	}
	shaken := func(when string) {
		t.Helper()
		for _, c := range callers {
			ok, _ := c.Seen()
			c.Wait(t, ctx, "handshakes "+when, func(e *harness.EventLog) bool { return e.OK > ok+20 })
			if c.Failures() > 0 {
				t.Fatalf("%s, %d handshakes failed: %v", when, c.Failures(), c.Errors())
			}
		}
	}
	shaken("at first")
	for i, d := range []*domain{a, b} {
		d.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+d.TrustDomain+"/me",
			"--federates-with", []*domain{b, a}[i].TrustDomain)...)
	}
	stop := exchange(t, ctx, a, b)

	// Both rotate their roots, and their JWT keys, at the same time.
	for _, kind := range []string{"x509", "jwt"} {
		var wg sync.WaitGroup
		for _, d := range []*domain{a, b} {
			wg.Go(func() {
				if out, err := d.Admin(ctx, "bundle", "rotate", "--kind", kind, "--watch",
					"--timeout", "3m"); err != nil {
					t.Errorf("%s: rotating %s: %v: %s", d.TrustDomain, kind, err, out)
				}
			})
		}
		wg.Wait()
		shaken("after both rotated " + kind)
	}

	t.Logf("%d JWT-SVIDs exchanged", stop()) // nobody mints new ones without a member

	// All members of one trust domain are down: the other keeps its last good bundle and says what is wrong.
	for _, m := range b.Members {
		m.Kill()
	}
	a.partner(b, "an error is shown, and the last good bundle kept", func(r harness.Relationship) error {
		if r.Status.LastError == "" || r.Status.Failures < 2 || r.X509Authorities == 0 {
			return fmt.Errorf("%+v: %+v", r, *r.Status)
		}
		return nil
	})
	a.untilPartnerFaults(1)
	shaken("while one's members are away")
	for _, m := range b.Members {
		if err := b.LaunchMember(m); err != nil {
			t.Fatal(err)
		}
	}
	for _, m := range b.Members {
		if err := b.WaitReady(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	back := time.Now()
	a.partner(b, "the partner that is back is refreshed", refreshedSince(back))
	b.partner(a, "who was away refreshes, too", refreshedSince(back))
	a.untilPartnerFaults(0)
	shaken("after they came back")
	stop = exchange(t, ctx, a, b)

	// The leader dies: another one refreshes.
	if leader := a.Leader(ctx); leader == nil {
		t.Error("no leader")
	} else {
		leader.Kill()
		died := time.Now()
		a.partner(b, "another leader refreshes", refreshedSince(died))
		if err := a.RestartMember(ctx, leader); err != nil {
			t.Fatal(err)
		}
	}
	shaken("under another leader")
	t.Logf("%d more JWT-SVIDs exchanged", stop())

	// Trust ends when the relationship does, at once.
	a.MustAdmin("federation", "delete", b.TrustDomain)
	for i, c := range callers {
		before := c.Failures()
		c.Wait(t, ctx, "the end of caller "+strconv.Itoa(i), func(e *harness.EventLog) bool { return e.Bad > before+3 })
	}
}
