package proxy

import (
	"errors"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"

	"countersign.io/countersign/identity/selfreport"
)

func TestCausesOfAFailedRoute(t *testing.T) {
	for _, c := range []struct {
		err  error
		want selfreport.Cause
	}{
		{&net.OpError{Err: &net.DNSError{}}, selfreport.RouteUnresolved},
		{&net.OpError{Err: syscall.ECONNREFUSED}, selfreport.RouteRefused},
		{&net.OpError{Err: syscall.ECONNRESET}, selfreport.RouteReset},
		{otherIDError{}, selfreport.RouteOtherID},
		{os.ErrDeadlineExceeded, selfreport.RouteUnreachable},
		{errRevokedSVID, ""},
		{net.ErrClosed, ""},
	} {
		if got := causeOf(c.err, selfreport.RouteUnreachable); got != c.want {
			t.Errorf("the cause of %#v is %q, want %q", c.err, got, c.want)
		}
	}
}

func TestOnlyTheProgramOfAFixedRouteIsReported(t *testing.T) {
	var got []selfreport.Cause
	p := &Proxy{cfg: Config{Tried: func(_ string, cause selfreport.Cause) { got = append(got, cause) }}}
	for _, captured := range []bool{false, true} {
		c := &conn{p: p, route: route{captured: captured}}
		for _, err := range []error{errors.New("refused"), net.ErrClosed, nil} {
			c.programTried(err)
		}
	}

	if want := []selfreport.Cause{selfreport.ProgramDown, ""}; !slices.Equal(got, want) {
		t.Errorf("the outcomes are %q, want %q", got, want)
	}
}
