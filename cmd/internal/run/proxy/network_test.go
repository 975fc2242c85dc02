package proxy

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

func TestPodNetwork(t *testing.T) {
	service, endpoint := netip.MustParseAddrPort("10.96.0.1:443"), netip.MustParseAddrPort("192.0.2.1:6443")
	for _, reached := range []netip.AddrPort{service, endpoint} {
		var told []bool
		oldAgent := errors.New("refused")
		n := &podNetwork{service: service}
		n.setStrict = func(_ context.Context, strict bool) error { told = append(told, strict); return oldAgent }
		n.realDestination = func(context.Context, netip.AddrPort) (netip.AddrPort, error) {
			if oldAgent != nil {
				t.Error("without its rule, the test connection leaves the pod")
			}
			return reached, nil
		}
		n.setMode(t.Context(), true, quiet)
		n.rulesWritten(t.Context(), quiet)
		oldAgent = nil
		n.rulesWritten(t.Context(), quiet)
		n.setMode(t.Context(), false, quiet)
		if !slices.Equal(told, []bool{true, true, false}) {
			t.Errorf("the rules were told %v", told)
		}
		if notes := strings.Join(n.notes(), ""); strings.Contains(notes, "hostNamespaceOnly") != (reached == endpoint) {
			t.Errorf("a connection reached %s, and the notes are %q", reached, notes)
		}
	}
}

func TestModeIsAppliedAgainAfterAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &podNetwork{applied: retry.NewSignal()}
		var enforced, broken bool // guarded by n.mu
		var calls int
		n.setStrict = func(_ context.Context, strict bool) error {
			calls++
			if broken {
				return errors.New("timeout")
			}
			enforced = strict
			return nil
		}
		// after sets the fault, lets an hour pass, and returns the rules' mode and the number of calls until then.
		after := func(fault bool) (bool, int) {
			n.mu.Lock()
			broken = fault
			n.mu.Unlock()
			time.Sleep(time.Hour)
			n.mu.Lock()
			defer n.mu.Unlock()
			return enforced, calls
		}
		go n.keepMode(t.Context(), quiet)
		after(true)
		n.rulesWritten(t.Context(), quiet)
		n.setMode(t.Context(), false, quiet)
		if _, calls := after(true); calls != 1 {
			t.Errorf("a permissive pod without the rules was told its mode %d times, want once", calls)
		}
		for _, strict := range []bool{true, false} {
			after(true)
			n.setMode(t.Context(), strict, quiet)
			after(true)
			if got, _ := after(false); got != strict {
				t.Errorf("after the fault has ended, the rules have strict = %t, want %t", got, strict)
			}
		}
	})
}
