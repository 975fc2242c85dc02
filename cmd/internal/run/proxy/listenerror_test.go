package proxy

import (
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func TestAdviceAfterAFailedBind(t *testing.T) {
	for name, c := range map[string]struct {
		at   address
		err  error
		want string
	}{
		"a privileged port":  {address{port: 443}, unix.EACCES, "AmbientCapabilities=CAP_NET_BIND_SERVICE"},
		"a port in use":      {address{port: 443}, unix.EADDRINUSE, "Free that address"},
		"a forbidden port":   {address{port: 9443}, unix.EACCES, "Choose an address"},
		"a forbidden socket": {address{path: "/run/a.sock"}, unix.EACCES, "Choose an address"},
	} {
		if err := listenError("--inbound", c.at, c.err); !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: the error is %q, want it to say %q", name, err, c.want)
		}
	}
}
