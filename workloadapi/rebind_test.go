package workloadapi

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/attestor"
)

func quick(s *setup) { s.tune = func(s *Server) { s.checkEvery = 5 * time.Millisecond } }

// TestSocketRemoved: a cleaner of temporary files removes a socket and its folder. Both are recreated as they were, and
// connected clients do not notice.
func TestSocketRemoved(t *testing.T) {
	f := start(t, quick, func(s *setup) { s.Path = filepath.Join(filepath.Dir(s.Path), "run", "agent.sock") })
	f.path = f.server.listener.socket.path
	private, dial := f.private("web")
	sockets := []*socket{f.server.listener.socket, private.socket}
	for _, s := range sockets { // as an administrator may have it
		if err := os.Chmod(s.path, 0o660); err != nil {
			t.Fatal(err)
		}
		if os.Getuid() == 0 {
			if err := os.Chown(s.path, 7, 8); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "the change is seen", func() bool {
			s.mu.Lock()
			defer s.mu.Unlock()
			return s.file.Mode().Perm() == 0o660
		})
	}
	if os.Getuid() == 0 {
		eventually(t, "the owner is seen", func() bool {
			s := private.socket
			s.mu.Lock()
			defer s.mu.Unlock()
			return s.file.Sys().(*syscall.Stat_t).Gid == 8
		})
	}
	stream := f.x509("web")
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(filepath.Dir(f.path), 0o700); err != nil {
		t.Fatal(err)
	}
	own := f.server.listener.socket
	private.socket.mu.Lock()
	own.mu.Lock()
	own.folder = 0o700 // what New would have seen
	os.Remove(private.socket.path)
	err := os.RemoveAll(filepath.Dir(f.path)) // while nobody makes anything in it
	own.mu.Unlock()
	private.socket.mu.Unlock()
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range sockets {
		eventually(t, "made again: "+s.path, func() bool {
			c, err := net.Dial("unix", s.path)
			return err == nil && c.Close() == nil
		})
		eventually(t, "its mode and owner", func() bool {
			info, err := os.Lstat(s.path)
			if err != nil {
				t.Fatal(err)
			}
			st := info.Sys().(*syscall.Stat_t)
			return info.Mode() == os.ModeSocket|0o660 && (os.Getuid() != 0 || st.Uid == 7 && st.Gid == 8)
		})
	}
	if info, err := os.Stat(filepath.Dir(f.path)); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("the folder: %v, %v", info, err)
	}
	if _, err := f.x509("web").Recv(); err != nil {
		t.Errorf("a new connection: %v", err)
	}
	if _, err := f.fetch(dial()); err != nil {
		t.Errorf("a new connection to the private socket: %v", err)
	}
	f.source.set("web", f.d.update(f.d.svid("/after", "")))
	if r, err := stream.Recv(); err != nil || ids(r) != "spiffe://example.org/after" {
		t.Errorf("the connection that was open: %v, %v", ids(r), err)
	}
	if err := f.server.Ready(); err != nil {
		t.Error(err)
	}
	if err := private.Close(); err != nil {
		t.Error(err)
	}
	if err := f.stop(); err != nil {
		t.Error(err)
	}
	for _, s := range sockets {
		if _, err := os.Lstat(s.path); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("left behind: %v", err)
		}
		if rebound, err := s.rebind(); rebound || err != nil {
			t.Errorf("made after its end: %v, %v", rebound, err)
		}
	}
}

// TestSocketInTheWay: a foreign file in the socket's place is reported and left alone.
func TestSocketInTheWay(t *testing.T) {
	f := start(t, quick)
	private, _ := f.private("web")
	victim := filepath.Join(filepath.Dir(f.path), "victim")
	if err := os.WriteFile(victim, []byte("keep me"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, put := range map[string]func(path string) (away func()){
		"a file": func(path string) func() {
			os.WriteFile(path, []byte("x"), 0o600)
			return func() { os.Remove(path) }
		},
		"a link": func(path string) func() { os.Symlink(victim, path); return func() { os.Remove(path) } },
		"another's socket": func(path string) func() {
			l := must(net.Listen("unix", path))
			return func() { l.Close() }
		},
	} {
		for _, s := range []*socket{f.server.listener.socket, private.socket} {
			temp := s.path + ".new"
			away := put(temp)
			before := must(os.Lstat(temp))
			if err := os.Rename(temp, s.path); err != nil { // at once, so that nothing can be made in between
				t.Fatal(err)
			}
			said := func() string {
				if s == private.socket {
					return strings.Join(f.server.Notes(), "\n")
				}
				if err := f.server.Ready(); err != nil {
					return err.Error()
				}
				return ""
			}
			eventually(t, name+" is told", func() bool {
				return strings.Contains(said(), s.path) && strings.Contains(said(), "cannot be recreated")
			})
			if now, err := os.Lstat(s.path); err != nil || !os.SameFile(now, before) || now.Mode() != before.Mode() {
				t.Errorf("%s was touched: %v, %v", name, now, err)
			}
			away()
			os.Remove(s.path)
			eventually(t, "made again after "+name, func() bool {
				c, err := net.Dial("unix", s.path)
				return err == nil && c.Close() == nil && said() == ""
			})
		}
	}
	if data := must(os.ReadFile(victim)); string(data) != "keep me" || must(os.Stat(victim)).Mode().Perm() != 0o600 {
		t.Error("a link was followed")
	}
}

// TestPrivateFolderRemoved: the folder of a volume is mounted into a pod; another of its name would not be.
func TestPrivateFolderRemoved(t *testing.T) {
	f := start(t, quick)
	dir := filepath.Join(filepath.Dir(f.path), "volume")
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if _, err := f.server.Open(filepath.Join(dir, "s"), 0, "web",
		func(context.Context) (*attestor.Workload, error) { return nil, nil }); err != nil {
		t.Fatal(err)
	}
	// The server may bind the socket again between its removal and that of the folder.
	eventually(t, "removed", func() bool { return os.RemoveAll(dir) == nil })
	eventually(t, "told", func() bool { return strings.Contains(strings.Join(f.server.Notes(), ""), dir) })
	if _, err := os.Lstat(dir); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the folder was made: %v", err)
	}
	if err := f.server.Ready(); err != nil {
		t.Errorf("one volume makes the agent not ready: %v", err)
	}
}
