package proxy

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"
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
