package localsocket

import (
	"net"
	"os"
	"testing"
)

func TestFindSocket(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"live", "live2", "dead", "dead2"} {
		l, err := net.ListenUnix("unix", &net.UnixAddr{Net: "unix", Name: name})
		if err != nil {
			t.Fatal(err)
		}
		l.SetUnlinkOnClose(false)
		defer l.Close()
		if name[0] == 'd' {
			l.Close()
		}
	}
	for _, c := range [][3]string{
		{"dead", "live", "live"}, {"live", "live2", "live"}, {"dead", "dead2", "dead"}, {"absent", "dead", "dead"},
		{"absent", "absent2", ""},
	} {
		if got, ok := Find(c[:2]); got != c[2] || ok != (got != "") {
			t.Errorf("%v: got %q, %t", c, got, ok)
		}
	}
	for machine, want := range map[string]string{"live2": "live2", "dead": "dead", "absent": ""} {
		if got, _ := find([]string{machine, "live"}, os.Geteuid()+1); got != want {
			t.Errorf("%s, and another user's socket at home: got %q", machine, got)
		}
	}
}
