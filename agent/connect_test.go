package agent

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/internal/task/retry"
)

// TestSlowConnections is a node, or members, with so much to do that no connection is made within the time of the first
// round.
func TestSlowConnections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		cfg := c.config()
		var dials atomic.Int32
		dial := cfg.Dial
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			dials.Add(1)
			retry.Sleep(ctx, link.AttemptTimeout+link.AttemptTimeout/4)
			if ctx.Err() != nil {
				return nil, ctx.Err()
			}
			return dial(ctx, addr)
		}
		a := run(t, cfg)
		eventually(t, "it is connected all the same", func() bool { return a.Status().Member != "" })
		if n := dials.Load(); n < 2 {
			t.Errorf("%d dials: the first was not too slow", n)
		}
		current(t, a.Agent, caller("web"))
		// So does the move to a connection with its next SVID.
		o := *a.own.Load()
		o.RenewAt = time.Now()
		a.own.Store(&o)
		a.ownSooner.Notify()
		eventually(t, "it moves", func() bool {
			now := a.own.Load()
			return now.TLS != o.TLS && sessionOf(t, a.Agent).ConnectedAs.TLS == now.TLS
		})
	})
}

// TestBackWithinTheRound: one member's host is gone, and answers nothing; another is back before anybody gives up on
// the first.
func TestBackWithinTheRound(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		b := c.memoryMember("b")
		cfg := c.config()
		const gone = "gone:1"
		dial := cfg.Dial
		cfg.Servers = append(cfg.Servers, gone)
		var refusals, waits atomic.Int32
		var fault atomic.Bool
		back, waited := make(chan struct{}), make(chan struct{})
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			if !fault.Load() && addr == b.addr {
				return dial(ctx, addr)
			}
			if !fault.Load() {
				return nil, errors.New("connection refused")
			}
			if addr == gone {
				if waits.Add(1) == 1 {
					close(waited)
				}
				<-ctx.Done()
				return nil, ctx.Err()
			}
			select {
			case <-back:
				return dial(ctx, addr)
			default:
				refusals.Add(1)
				return nil, errors.New("connection refused")
			}
		}
		a, err := New(cfg)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		if err := a.attest(ctx, link.AttemptTimeout); err != nil {
			t.Fatal(err)
		}
		fault.Store(true)
		go func() {
			<-waited
			for refusals.Load() == 0 && ctx.Err() == nil {
				retry.Sleep(ctx, time.Millisecond)
			}
			close(back)
		}()
		s, err := a.link.Connect(ctx, time.Minute, a.link.Slack())
		if err != nil {
			t.Fatal(err)
		}
		s.Close()
		if s.Addr != b.addr || waits.Load() != 1 || refusals.Load() == 0 {
			t.Errorf("connected to %s; %d waits, %d refusals", s.Addr, waits.Load(), refusals.Load())
		}
	})
}

// TestBusyMember: the agent waits for a busy member whose host answers, instead of queueing at the others too.
func TestBusyMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("good")
		cfg := c.config()
		const busy = "busy:1"
		dial := withSilentHost(cfg, busy)
		cfg.Servers = append(cfg.Servers, busy)
		var first, second atomic.Pointer[time.Time]
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			now := time.Now()
			if addr == busy {
				first.CompareAndSwap(nil, &now)
			} else if first.Load() != nil {
				second.CompareAndSwap(nil, &now)
			}
			return dial(ctx, addr)
		}
		a := must(New(cfg))
		if err := a.attest(t.Context(), link.AttemptTimeout); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)       // the busy one may have failed just now
		a.link.Demote(cfg.Servers[0]) // so that the busy one comes first
		first.Store(nil)
		second.Store(nil)
		s, err := a.link.Connect(t.Context(), time.Minute, a.link.Slack())
		if err != nil {
			t.Fatal(err)
		}
		s.Close()
		if waited := second.Load().Sub(*first.Load()); waited < link.BusyAfter-link.Stagger {
			t.Errorf("the next was tried %v after it", waited)
		}
	})
}

// An agent tries its credential in every fourth failed round, unless that would only repeat the refused connections.
func TestAttestationDuringAnOutage(t *testing.T) {
	for name, row := range map[string]struct {
		hangsUp bool // as a member does that rejects the agent's SVID
		inToken []string
		attests bool
	}{
		"no host answers":             {},
		"a host hangs up":             {hangsUp: true, attests: true},
		"the token has a new address": {inToken: []string{"new:1"}, attests: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.memoryMember("a")
			cfg, _ := c.keeping(t)
			token := must(cfg.Credential.(*joinToken).read())
			token.Addresses = cfg.Servers
			cfg.Credential = JoinTokens(func() (node.Token, error) { return token, nil })
			a := must(New(cfg))
			a.keyFile.Open()
			defer a.keyFile.Close()
			if err := a.attest(t.Context(), link.AttemptTimeout); err != nil {
				t.Fatal(err)
			}
			a.link.Keep(nil)

			var dials atomic.Int32
			a.link.Dialer().Connect = func(context.Context, string, string) (net.Conn, error) {
				dials.Add(1)
				if !row.hangsUp {
					return nil, errors.New("connection refused")
				}
				conn, other := net.Pipe()
				return conn, other.Close()
			}
			token.Addresses = append(row.inToken, cfg.Servers...)
			_, err := a.link.Connect(t.Context(), link.AttemptTimeout, 0)
			dials.Store(0)

			err = a.notConnected(t.Context(), err, 3, false)
			if attests := dials.Load() > 0; attests != row.attests || err == nil {
				t.Errorf("%s: tried to attest: %t, error: %v; want %t and an error", name, attests, err, row.attests)
			}
		})
	}
}
