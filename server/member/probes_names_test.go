package member

import (
	"context"
	"net"
	"strings"
	"testing"
)

func TestProbeOfMemberNames(t *testing.T) {
	m := new(member)
	if got := m.nameDependencies([]string{"127.0.0.1:8443", "[::1]:8443"}); got != nil {
		t.Errorf("IP addresses have the dependencies %v, want none", got)
	}

	var answer error
	m.dialer.Lookup = func(_ context.Context, host string) ([]string, error) {
		if host == "ca-3.test" && answer != nil {
			return nil, answer
		}
		return []string{"127.0.0.1"}, nil
	}
	m.dialer.Await(t.Context(), "ca-3.test:8443") // the dialer now has an old answer
	try := m.nameDependencies([]string{"ca-2.test:8443", "ca-3.test:8443"})[0].Try

	answer = &net.DNSError{Name: "ca-3.test", Err: "connection refused"}
	if err := try(t.Context()); err == nil || !strings.Contains(err.Error(), "ca-3.test") {
		t.Errorf("while DNS is down, the probe returns %v, want an error with the name", err)
	}

	for _, answer = range []error{nil, &net.DNSError{Name: "ca-3.test", IsNotFound: true}} {
		if err := try(t.Context()); err != nil {
			t.Errorf("with the answer %v, the probe returns %v, want no error", answer, err)
		}
	}
}
