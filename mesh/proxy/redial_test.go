package proxy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"

	"countersign.io/countersign/mesh"
)

// redialling is a proxy whose destinations refuse until up is set. They then all lead to the program.
type redialling struct {
	*world
	cluster *cluster
	up      atomic.Bool
	dialled chan string
}

func newRedialling(t *testing.T) *redialling {
	k, m := newCluster(t)
	r := &redialling{
		world: &world{ca: newAuthority("example.org"), program: listen(t)}, cluster: k,
		dialled: make(chan string, 4*maxFailed),
	}
	m.Outbound = []net.Listener{listen(t)}
	m.dial = func(_ context.Context, target string) (net.Conn, error) {
		up := r.up.Load()
		r.dialled <- target
		if !up {
			return nil, syscall.ECONNREFUSED
		}
		return net.Dial("tcp", r.program.Addr().String())
	}
	r.running = start(t, m.Outbound[0], Config{Mesh: m})
	r.SetIdentity(r.ca.issue(web), bundles(r.ca))
	r.SetStrict(false)
	return r
}

func (r *redialling) call(to string, want error) {
	r.t.Helper()
	r.cluster.set(to, &Destination{Kind: KindOutside})
	if err := r.predial(to); !errors.Is(err, want) {
		r.t.Fatalf("the connect to %s: %v, want %v", to, err, want)
	}
	<-r.dialled
}

// oneRound returns the addresses that Redial dials at first.
func (r *redialling) oneRound() (all []string) {
	r.Redial(r.t.Context())()
	for len(r.dialled) > 0 {
		all = append(all, <-r.dialled)
	}
	return slices.Compact(slices.Sorted(slices.Values(all)))
}

func TestRedialGoesOnUntilTheDestinationAccepts(t *testing.T) {
	t.Parallel()
	r := newRedialling(t)
	const to = "192.0.2.1:80"
	r.call(to, syscall.ECONNREFUSED)

	stop := r.Redial(t.Context())
	for range 2 {
		if got := <-r.dialled; got != to {
			t.Fatalf("it dialled %s, want %s", got, to)
		}
	}
	r.up.Store(true)
	wantBroken(t, r.accepted())
	stop()
	for len(r.dialled) > 0 {
		<-r.dialled
	}
	if got := r.oneRound(); len(got) > 0 {
		t.Errorf("it dialled %v after the destination had accepted", got)
	}
}

// A predial can fail long after the agent has gone, and the pod's rules refuse its address all the same.
func TestRedialTakesAFailureThatArrivesLate(t *testing.T) {
	t.Parallel()
	r := newRedialling(t)
	const early, late = "192.0.2.1:80", "192.0.2.1:81"
	r.call(early, syscall.ECONNREFUSED)
	stop := r.Redial(t.Context())
	defer stop()
	<-r.dialled

	r.cluster.set(late, &Destination{Kind: KindOutside})
	if err := r.predial(late); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Fatalf("the connect: %v, want a refusal", err)
	}

	// The first dial to that address is the predial. Each dial to the other one marks a round.
	dials := map[string]int{}
	for dials[late] < 2 {
		dials[<-r.dialled]++
		if dials[early] > 20 {
			t.Fatalf("it dialled %v, want a redial of %s", dials, late)
		}
	}
}

func TestRedialTakesOnlyRecentFailuresThatAreStillAllowed(t *testing.T) {
	t.Parallel()
	const to = "192.0.2.1:80"
	for name, then := range map[string]func(*redialling){
		"it has accepted": func(r *redialling) {
			r.up.Store(true)
			r.call(to, nil)
		},
		"it failed long ago": func(r *redialling) { r.ahead.Store(int64(failedFor)) },
		"it is denied now":   func(r *redialling) { r.SetMode(mesh.NamespaceMode{Strict: true}) },
	} {
		r := newRedialling(t)
		r.call(to, syscall.ECONNREFUSED)
		if got := r.oneRound(); !slices.Equal(got, []string{to}) {
			t.Errorf("%s: at first it dialled %v, want %s", name, got, to)
		}
		then(r)
		if got := r.oneRound(); len(got) > 0 {
			t.Errorf("%s: it dialled %v, want nothing", name, got)
		}
	}
}

// Each redial makes the pod's rules refuse the address for longer, so the next outage must redial it too.
func TestAFailedRedialCountsAsAFailure(t *testing.T) {
	t.Parallel()
	r := newRedialling(t)
	const to = "192.0.2.1:80"
	r.call(to, syscall.ECONNREFUSED)
	for outage := range 3 {
		r.ahead.Add(int64(failedFor / 2))
		if got := r.oneRound(); !slices.Equal(got, []string{to}) {
			t.Errorf("in outage %d it dialled %v, want %s", outage+1, got, to)
		}
	}
}

func TestRedialFollowsAnIntentionThatChangedAfterTheFailure(t *testing.T) {
	t.Parallel()
	const to = "192.0.2.1:80"
	r := newRedialling(t)
	r.SetStrict(true)
	r.cluster.set(to, legacyAnswer(KindOutside, allow(web)))
	if err := r.predial(to); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Fatalf("the connect: %v, want a refusal", err)
	}
	<-r.dialled

	r.cluster.set(to, nil)
	if got := r.oneRound(); !slices.Equal(got, []string{to}) {
		t.Errorf("without a newer answer it dialled %v, want %s", got, to)
	}
	r.cluster.set(to, legacyAnswer(KindOutside, deny(web)))
	if got := r.oneRound(); len(got) > 0 {
		t.Errorf("after a deny it dialled %v, want nothing", got)
	}
}

func TestRedialKeepsTheNewestFailures(t *testing.T) {
	t.Parallel()
	r := newRedialling(t)
	address := func(i int) string { return fmt.Sprint("192.0.2.1:", 1000+i) }
	for i := range maxFailed + 1 {
		r.call(address(i), syscall.ECONNREFUSED)
	}
	if got := r.oneRound(); len(got) != maxFailed || slices.Contains(got, address(0)) {
		t.Errorf("it dialled %v, want all but %s", got, address(0))
	}
}
