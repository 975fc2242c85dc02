package workloadapi

import (
	"net"
	"os"
	"path/filepath"
	"testing"
)

// TestShared: containers reach the agent by a folder with nothing else in it, also after the socket or that folder was
// removed, and after a restart.
func TestShared(t *testing.T) {
	var shared string
	f := start(t, quick, func(s *setup) {
		shared = filepath.Join(filepath.Dir(s.Path), "shared", "agent.sock")
		s.Shared = shared
		if err := os.Mkdir(filepath.Dir(shared), 0o700); err != nil {
			t.Fatal(err)
		}
		l, err := net.ListenUnix("unix", &net.UnixAddr{Name: shared, Net: "unix"}) // of an agent that was killed
		if err != nil {
			t.Fatal(err)
		}
		l.SetUnlinkOnClose(false)
		l.Close()
	})
	reached := func() bool {
		c, err := net.Dial("unix", shared)
		return err == nil && c.Close() == nil
	}
	if !reached() {
		t.Error("nobody listens at the start")
	}
	list, err := os.ReadDir(filepath.Dir(shared))
	if info, serr := os.Stat(filepath.Dir(shared)); err != nil || serr != nil || len(list) != 1 ||
		info.Mode().Perm() != 0o755 {
		t.Errorf("the folder has %v, %v, %v", list, err, serr)
	}
	for _, path := range []string{f.server.listener.socket.path, filepath.Dir(shared)} {
		if err := os.RemoveAll(path); err != nil {
			t.Fatal(err)
		}
		eventually(t, "it is there again", func() bool {
			now, err := os.Lstat(shared)
			own, oerr := os.Lstat(f.server.listener.socket.path)
			return err == nil && oerr == nil && os.SameFile(now, own) && reached()
		})
	}
}
