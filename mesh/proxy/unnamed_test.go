package proxy

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

// lateCluster learns a caller's name only when the test sends it.
type lateCluster struct {
	*cluster
	names chan string
}

func (lateCluster) Source(context.Context, netip.Addr) (string, bool, error) { return "", false, nil }

func (k lateCluster) AwaitSource(ctx context.Context, _ netip.Addr) string {
	select {
	case name := <-k.names:
		return name
	case <-ctx.Done():
		return ""
	}
}

func TestCallerIsNamedAfterItsCall(t *testing.T) {
	k, m := newCluster(t)
	names := make(chan string, 1)
	m.Directory = lateCluster{k, names}
	w := newWorld(t, func(cfg *Config) {
		k.set(cfg.Inbound[0].Target, nil)
		m.Inbound = []net.Listener{cfg.Inbound[0].Listener}
		*cfg = Config{Mesh: m}
	})
	w.SetStrict(false)
	for range 2 {
		client, err := net.Dial("tcp", m.Inbound[0].Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		w.speaking(client, "the call does not wait")
		client.Close()
	}
	names <- "nightly/quick"
	if got := w.awaitPlain(identity.TrafficConnection, "nightly/quick", ""); got.Count != 2 || len(w.taken) != 1 {
		t.Errorf("traffic = %+v, want only two connections of nightly/quick", w.taken)
	}
}

func TestCallerWithoutANameIsCountedByAddress(t *testing.T) {
	for when, end := range map[string]func(*Proxy){
		"after the wait": func(*Proxy) { time.Sleep(nameWait); synctest.Wait() },
		"at the exit":    func(p *Proxy) { p.end(); p.unnamed.close() },
	} {
		synctest.Test(t, func(t *testing.T) {
			p := &Proxy{cfg: Config{Now: time.Now, Mesh: &Mesh{Directory: lateCluster{}}}}
			p.life, p.end = context.WithCancel(t.Context())
			for host := range maxUnnamed + 1 {
				for port := range uint16(maxUnnamedFlows + 1) {
					client := &net.TCPAddr{IP: net.IP{192, 0, 2, byte(host)}}
					held := p.holdForName(identity.Flow{Port: port + 1}, client)
					if want := host < maxUnnamed && port < maxUnnamedFlows; held != want {
						t.Fatalf("flow %d of address %d is held: %t, want %t", port, host, held, want)
					}
				}
			}
			end(p)
			var total uint64
			for _, count := range p.TakeTraffic() {
				if count.PeerIsAddress() || count.Peer == identity.Folded {
					total += count.Count
				}
			}
			if total != maxUnnamed*maxUnnamedFlows {
				t.Errorf("%s, %d connections are counted, want %d", when, total, maxUnnamed*maxUnnamedFlows)
			}
		})
	}
}
