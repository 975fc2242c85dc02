package cloudguard

import (
	"errors"
	"net"
	"testing"
)

func TestOnlyLoopback(t *testing.T) {
	loopback := net.Interface{Name: "lo", Flags: net.FlagUp | net.FlagLoopback}
	for name, c := range map[string]struct {
		interfaces []net.Interface
		err        error
		allowed    bool
	}{
		"loopback":                      {interfaces: []net.Interface{loopback}, allowed: true},
		"the kernel's unused tunnel":    {interfaces: []net.Interface{loopback, {Name: "sit0"}}, allowed: true},
		"a network card":                {interfaces: []net.Interface{loopback, {Name: "eth0", Flags: net.FlagUp}}},
		"interfaces that are not known": {err: errors.New("permission denied")},
	} {
		if err := onlyLoopback(c.interfaces, c.err); (err == nil) != c.allowed {
			t.Errorf("with %s, the error is %v, want allowed = %t", name, err, c.allowed)
		}
	}
}
