package durable

import (
	"net"
	"os"
	"testing"
)

func TestChmodSocketFollowsNoLink(t *testing.T) {
	t.Chdir(t.TempDir())
	l, err := net.Listen("unix", "socket")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if err := os.Symlink("socket", "link"); err != nil {
		t.Fatal(err)
	}
	if err := ChmodSocket("socket", 0o600); err != nil {
		t.Fatal(err)
	}
	if err := ChmodSocket("link", 0o777); err == nil {
		t.Error("it took a link")
	}
	if info, err := os.Stat("socket"); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the socket is %v, %v", info, err)
	}
}
