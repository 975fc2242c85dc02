package hostnames

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/mesh"
)

const db = "db.example.com"

func address(n byte) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2, n}), 443)
}

// fakeDNS gives every name the same answer.
type fakeDNS struct {
	mu     sync.Mutex
	answer byte
	err    error
	asked  []string
}

func (d *fakeDNS) lookup(_ context.Context, _, host string) ([]netip.Addr, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.asked = append(d.asked, host)
	if d.err != nil {
		return nil, d.err
	}
	return []netip.Addr{netip.AddrFrom16(address(d.answer).Addr().As16())}, nil
}

func (d *fakeDNS) set(answer byte, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.answer, d.err = answer, err
}

func withResolver(t *testing.T, test func(*testing.T, *Resolver, *fakeDNS)) {
	synctest.Test(t, func(t *testing.T) {
		dns, listed := &fakeDNS{answer: 1}, []mesh.OutsideHost{{Name: db, Port: 443}, {Name: "*.s3.test", Port: 443}}
		test(t, NewResolver(t.Context(), listed, dns.lookup), dns)
	})
}

func wantName(t *testing.T, r *Resolver, to netip.AddrPort, want string) {
	t.Helper()
	if got, err := r.FindAgain(t.Context(), to); got != want {
		t.Errorf("%s has the name %q (%v), want %q", to, got, err, want)
	}
}

func TestAddressesCountWhileTheyAreRecent(t *testing.T) {
	withResolver(t, func(t *testing.T, r *Resolver, dns *fakeDNS) {
		wantName(t, r, address(1), db)
		wantName(t, r, netip.AddrPortFrom(address(1).Addr(), 80), "")
		wantName(t, r, address(2), "")
		dns.set(2, nil)
		wantName(t, r, address(2), db)
		wantName(t, r, address(1), db)
		time.Sleep(recentFor)
		wantName(t, r, address(1), "")
		dns.set(0, errors.New("DNS is down"))
		wantName(t, r, address(3), "")
		wantName(t, r, address(2), db)
		time.Sleep(recentFor)
		wantName(t, r, address(2), "")
	})
}

func TestOnlyListedNamesAreResolvedAndAsAbsolute(t *testing.T) {
	withResolver(t, func(t *testing.T, r *Resolver, dns *fakeDNS) {
		want := func(name string, addrs ...netip.Addr) {
			t.Helper()
			if got, err := r.Addresses(t.Context(), name, address(9)); !slices.Equal(got, addrs) {
				t.Errorf("%s leads to %v (%v), want %v", name, got, err, addrs)
			}
		}
		want("other.test")
		want("a.s3.test", address(1).Addr())
		dns.set(2, nil)
		want("a.s3.test", address(2).Addr())
		dns.set(0, errors.New("DNS is down"))
		want("a.s3.test", address(2).Addr())
		dns.set(0, &net.DNSError{IsNotFound: true})
		want("a.s3.test")
		if asked := slices.Compact(dns.asked); !slices.Equal(asked, []string{"a.s3.test."}) {
			t.Errorf("DNS was asked for %q, want only a.s3.test.", asked)
		}
	})
}

func TestDeniedCallsShareLookups(t *testing.T) {
	withResolver(t, func(t *testing.T, r *Resolver, dns *fakeDNS) {
		var calls sync.WaitGroup
		start := time.Now()
		for range 1000 {
			calls.Go(func() { wantName(t, r, address(9), "") })
			time.Sleep(time.Millisecond)
		}
		calls.Wait()
		if most := int(time.Since(start)/lookupInterval) + 1; len(dns.asked) > most {
			t.Errorf("there were %d lookups, want at most %d", len(dns.asked), most)
		}
	})
}

func TestCachesAreBounded(t *testing.T) {
	withResolver(t, func(t *testing.T, r *Resolver, dns *fakeDNS) {
		var calls sync.WaitGroup
		start := time.Now()
		for i := range 4 * maxNames {
			calls.Go(func() { r.Addresses(t.Context(), fmt.Sprint(i, ".s3.test"), address(9)) })
			time.Sleep(time.Microsecond)
		}
		wantName(t, r, address(1), db)
		if took := time.Since(start); took > lookupInterval {
			t.Errorf("the exact name waited %v for the others, want no wait", took)
		}
		calls.Wait()
		if len(r.wildcard.entries) > maxNames || len(dns.asked) > 2*maxNames+1 {
			t.Errorf("there are %d names after %d lookups, want both bounded", len(r.wildcard.entries), len(dns.asked))
		}
		for n := range byte(maxAddresses) {
			dns.set(n+2, nil)
			wantName(t, r, address(n+2), db)
		}
		wantName(t, r, address(1), "")
	})
}

func TestCallsWaitForSlowDNSOnlyAsLongAsTheyMust(t *testing.T) {
	const delay = time.Second
	lookup := func(_ context.Context, _, host string) ([]netip.Addr, error) {
		if host != db+"." {
			return nil, errors.New("DNS is down")
		}
		time.Sleep(delay)
		return []netip.Addr{address(1).Addr()}, nil
	}
	listed := []mesh.OutsideHost{{Name: db, Port: 443}, {Name: "other.test", Port: 443}}

	synctest.Test(t, func(t *testing.T) {
		r := NewResolver(t.Context(), listed, lookup)
		if got := r.Find(t.Context(), address(1)); got != db {
			t.Errorf("a call that can wait finds %q, want %q", got, db)
		}

		hurried, cancel := context.WithCancel(t.Context())
		cancel()
		want := []netip.Addr{address(1).Addr()}
		if got, err := r.Addresses(hurried, db, address(1)); !slices.Equal(got, want) {
			t.Errorf("a call that cannot wait gets %v (%v), want the known address %v", got, err, want)
		}
		if got, err := r.Addresses(t.Context(), "other.test", address(1)); err == nil {
			t.Errorf("a name that does not resolve leads to %v, want an error", got)
		}

		r = NewResolver(t.Context(), listed, lookup)
		if got, err := r.Addresses(t.Context(), db, address(9)); !slices.Equal(got, want) {
			t.Errorf("the first call by name gets %v (%v), want %v", got, err, want)
		}
	})
}
