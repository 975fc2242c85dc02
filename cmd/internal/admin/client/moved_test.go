package client

import (
	"net"
	"testing"
)

func TestOrListening(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"live", "live too", "dead"} {
		l, err := net.ListenUnix("unix", &net.UnixAddr{Name: name})
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		if name == "dead" {
			l.SetUnlinkOnClose(false)
			l.Close()
		}
	}

	for _, c := range []struct{ path, other, want string }{
		{"live", "live too", "live"},
		{"missing", "live", "live"},
		{"dead", "live", "live"},
		{"missing", "dead", "missing"},
		{"dead", "missing", "dead"},
	} {
		if got := orListening(c.path, c.other); got != c.want {
			t.Errorf("of %q and %q, the command chooses %q, want %q", c.path, c.other, got, c.want)
		}
	}
}
