//go:build integration

package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

func flip(at int) func([]byte) []byte {
	return func(b []byte) []byte { b[at] ^= 0x40; return b }
}

// remains makes the folder of a member that ran once: it has three entries, and was stopped, or killed.
func remains(t *testing.T, ctx context.Context, kill bool) string {
	t.Helper()
	p := harness.NewPlace(t, "ca-1", "")
	p.MustCreateCA(t, ctx, "")
	for i := range 3 {
		if _, err := p.Member.Admin(ctx, harness.Bin, "entry", "create", "-s", fmt.Sprint("unix:uid:", i),
			"-s", "agent:kind:join_token", "--id", fmt.Sprintf("spiffe://%s/entry-%d", harness.TrustDomain,
				i)); err != nil {
			t.Fatal(err)
		}
	}
	if kill {
		p.Process.Kill()
	} else if p.Process.Stop(); p.Process.Code() != 0 {
		t.Errorf("stopped: exit code %d, want 0", p.Process.Code())
	}
	return p.Data("")
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 8*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// TestStartOnFoldersThatAreNotRight starts a member on the data folders that operators and broken disks leave.
func TestStartOnFoldersThatAreNotRight(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	stopped, killed := remains(t, ctx, false), remains(t, ctx, true)
	const ok = -1
	for name, c := range map[string]struct {
		data    string
		prepare func(*testing.T, *harness.Place)
		more    string // configuration
		code    int
		says    []string
	}{
		"as it was stopped": {stopped, nil, "", ok, nil},
		"as it was killed":  {killed, nil, "", ok, []string{"discarding the state", "not closed cleanly"}},
		"loose permissions": {stopped, func(t *testing.T, p *harness.Place) { chmod(t, p.Data(""), 0o755) }, "",
			harness.ExitFailure, []string{"data_dir", "chmod 0700 ", "0755"}},
		"another trust domain": {stopped, func(_ *testing.T, p *harness.Place) {
			p.YAML = strings.Replace(p.YAML, "trust_domain: "+harness.TrustDomain, "trust_domain: other.test", 1)
		}, "", harness.ExitFailure, []string{`trust domain "process.test", not "other.test"`, "Correct data_dir"}},
		"another member's name": {stopped, func(_ *testing.T, p *harness.Place) {
			p.YAML = strings.Replace(p.YAML, "name: ca-1", "name: ca-2", 1)
		}, "", harness.ExitFailure, []string{`belongs to member "ca-1", not "ca-2"`, "Correct data_dir"}},

		"truncated state": {stopped, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("state/state.db"), harness.Half)
		}, "", ok,
			[]string{"discarding the state", "state.db"}},
		"empty state": {
			stopped,
			func(t *testing.T, p *harness.Place) {
				harness.Change(t, p.Data("state/state.db"), func([]byte) []byte { return nil })
			},
			"", ok,
			[]string{"discarding the state", "state.db"},
		},
		"flipped bit in the state": {
			stopped, func(t *testing.T, p *harness.Place) { harness.Change(t, p.Data("state/state.db"), flip(9000)) },
			"", ok,
			[]string{"discarding the state", "checksum"},
		},
		"no state": {stopped, func(t *testing.T, p *harness.Place) { harness.RemoveAll(t, p.Data("state")) }, "", ok,
			nil},
		"damaged header of the state": {
			stopped, func(t *testing.T, p *harness.Place) {
				harness.Change(t, p.Data("state/format.json"), harness.Half)
			}, "", harness.ExitUsage,
			[]string{"state/format.json", "damaged", "Empty the directory"},
		},

		"flipped byte in the log": {stopped, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("raft/log.db"), func(b []byte) []byte {
				return bytes.ReplaceAll(b, []byte("entry-1"), []byte("entry-7"))
			})
		}, "", harness.ExitFailure, []string{"raft/log.db", "log entry ", "checksum does not match", "join it again"}},
		"flipped byte in the log, state lost": {killed, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("raft/log.db"), func(b []byte) []byte {
				return bytes.ReplaceAll(b, []byte("entry-1"), []byte("entry-7"))
			})
		}, "", harness.ExitFailure, []string{"raft/log.db", "log entry ", "checksum does not match", "join it again"}},
		"truncated log": {stopped, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("raft/log.db"), func(b []byte) []byte {
				return b[:bytes.LastIndex(b, []byte("entry-1"))]
			})
		}, "", harness.ExitFailure, []string{"raft/log.db", "damaged on disk", "join it again"}},
		"empty log": {
			stopped,
			func(t *testing.T, p *harness.Place) {
				harness.Change(t, p.Data("raft/log.db"), func([]byte) []byte { return nil })
			},
			"", harness.ExitUsage,
			[]string{"raft/log.db is missing or empty", "join it again"},
		},
		"the log of another folder": {
			stopped, func(t *testing.T, p *harness.Place) { harness.RemoveAll(t, p.Data("raft")) }, "",
			harness.ExitUsage,
			[]string{"raft/log.db is missing or empty", "join it again"},
		},

		"truncated seal key": {
			stopped, func(t *testing.T, p *harness.Place) { harness.Change(t, p.Data("kek"), harness.Half) }, "",
			harness.ExitFailure,
			[]string{"/kek", "32 raw bytes", "Restore it"},
		},
		"no seal key": {
			stopped, func(t *testing.T, p *harness.Place) { harness.RemoveAll(t, p.Data("kek")) }, "",
			harness.ExitFailure,
			[]string{"/kek", "no such file", "Restore the key file"},
		},
		"another member's seal key": {stopped, func(t *testing.T, p *harness.Place) {
			other, err := os.ReadFile(filepath.Join(killed, "kek"))
			if err != nil {
				t.Fatal(err)
			}
			harness.WriteFile(t, p.Data("kek"), other)
		}, "", harness.ExitFailure, []string{"cannot decrypt", "/keyring", "/kek: ", "Restore the original key"}},
		"loose seal key": {stopped, func(t *testing.T, p *harness.Place) {
			chmod(t, p.Data("kek"), 0o644)
		}, "", harness.ExitFailure, []string{"chmod 0600 ", "/kek"}},
		"truncated keyring": {stopped, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("keyring"), harness.Half)
		}, "", harness.ExitFailure, []string{"/keyring", "damaged"}},
		"changed keyring": {stopped, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("keyring"), func(b []byte) []byte {
				i := bytes.Index(b, []byte(`"wrapped":"`)) + 20
				b[i] = map[bool]byte{true: 'B', false: 'A'}[b[i] == 'A'] // still base64
				return b
			})
		}, "", harness.ExitFailure, []string{"/keyring", "cannot decrypt the keyring"}},
		"no keyring": {stopped, func(t *testing.T, p *harness.Place) {
			harness.RemoveAll(t, p.Data("keyring"))
		}, "", harness.ExitFailure, []string{"/keyring", "no such file"}},

		"damaged member.json": {stopped, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("member.json"), harness.Half)
		}, "", harness.ExitUsage, []string{"member.json is damaged", "Restore the file"}},
		"no member.json": {
			stopped, func(t *testing.T, p *harness.Place) { harness.RemoveAll(t, p.Data("member.json")) }, "",
			harness.ExitFailure,
			[]string{"member.json does not", "incomplete"},
		},
		"damaged authorities.json": {
			stopped, func(t *testing.T, p *harness.Place) {
				harness.Change(t, p.Data("authorities.json"), harness.Half)
			}, "", ok,
			[]string{"authorities.json cannot be read", "authorities.json.damaged"},
		},
		"empty authorities.json": {stopped, func(t *testing.T, p *harness.Place) {
			harness.WriteFile(t, p.Data("authorities.json"), nil)
		}, "", ok, []string{"authorities.json cannot be read"}},
		"damaged member.key": {stopped, func(t *testing.T, p *harness.Place) {
			harness.Change(t, p.Data("member.key"), harness.Half)
		}, "", ok, []string{"cannot read this member's persistent key", "member.key.damaged"}},
		"no member.key": {stopped, func(t *testing.T, p *harness.Place) { harness.RemoveAll(t, p.Data("member.key")) },
			"", ok, nil},
		"no authorities.json": {
			stopped, func(t *testing.T, p *harness.Place) { harness.RemoveAll(t, p.Data("authorities.json")) }, "", ok,
			nil,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := harness.NewPlace(t, "ca-1", c.data)
			if c.prepare != nil {
				c.prepare(t, p)
			}
			if c.code != ok {
				p.NotStarted(t, c.more, c.code, c.says...)
				return
			}
			ctx := testContext(t) // its own: it may have waited long for its turn
			p.MustStart(t, ctx, c.more)
			got := p.Entries(t, ctx)
			for i := range 3 {
				if id := fmt.Sprintf("spiffe://%s/entry-%d", harness.TrustDomain, i); got[id] == "" {
					t.Errorf("%s is lost: there are %v", id, got)
				}
			}
			log, err := os.ReadFile(filepath.Join(p.Member.Dir, "log"))
			if err != nil {
				t.Fatal(err)
			}
			for _, want := range c.says {
				if !strings.Contains(string(log), want) {
					t.Errorf("%q is not in its log", want)
				}
			}
		})
	}
}

func chmod(t *testing.T, path string, mode os.FileMode) {
	t.Helper()
	if err := os.Chmod(path, mode); err != nil {
		t.Fatal(err)
	}
}

// TestStartWhatIsTaken starts processes on resources that another process uses.
func TestStartWhatIsTaken(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	a := w.Agent()
	live := w.Members[0]
	data := filepath.Join(live.Dir, "data")

	t.Run("the port", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-2", "")
		p.YAML = strings.Replace(p.YAML, "listen: "+p.Address, "listen: "+live.Address, 1)
		p.NotStarted(t, "", harness.ExitFailure, "listen: "+live.Address, "address already in use", "choose another")
		if _, err := os.Stat(p.Data("")); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("it made its data folder: %v", err)
		}
	})
	t.Run("the health port", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-2", "")
		p.YAML = strings.Replace(p.YAML, "health: "+p.Health, "health: "+live.Health, 1)
		p.NotStarted(t, "", harness.ExitFailure, "health: "+live.Health, "address already in use", "choose another")
	})
	t.Run("the data folder", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-1", "")
		p.YAML = strings.Replace(p.YAML, "data_dir: "+p.Data(""), "data_dir: "+data, 1)
		p.NotStarted(t, "", harness.ExitFailure, "data_dir", "the process that uses the directory "+data)
	})
	t.Run("the admin socket", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-2", "")
		p.YAML = strings.Replace(p.YAML, "admin_socket: "+p.Socket, "admin_socket: "+live.Socket, 1)
		p.NotStarted(t, "", harness.ExitFailure, "another process is listening on "+live.Socket)
		if _, err := live.Admin(w.Ctx, harness.Bin, "status"); err != nil {
			t.Errorf("the socket's owner lost it: %v", err)
		}
	})
	t.Run("a dead process's admin socket", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-2", "")
		stale(t, p.Socket)
		p.MustCreateCA(t, w.Ctx, "")
		p.Entries(t, w.Ctx)
	})
	t.Run("a file in the admin socket's place", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-2", "")
		harness.WriteFile(t, p.Socket, []byte("precious"))
		p.NotStarted(t, "", harness.ExitFailure, p.Socket, "is not a socket", "Move it away")
		if b, err := os.ReadFile(p.Socket); err != nil || string(b) != "precious" {
			t.Errorf("the file is gone: %q, %v", b, err)
		}
	})
	t.Run("the agent's socket", func(t *testing.T) {
		p := harness.NewPlace(t, "", "")
		token := w.MustAdmin("token", "create", "--agent")
		p.AgentRefused(t, token, func(y string) string { return strings.Replace(y, p.AgentSocket(), a.Socket, 1) },
			harness.ExitFailure, "another process listens on the Workload API socket "+a.Socket)
		if _, err := net.Dial("unix", a.Socket); err != nil {
			t.Errorf("the socket's owner lost it: %v", err)
		}
		// The token was not spent on a start that could not succeed.
		stale(t, p.AgentSocket())
		b := p.AgentStarts(t, w.Ctx, token)
		b.Stop()
		if _, err := os.Stat(p.AgentSocket()); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("the agent left its socket: %v", err)
		}
	})
	t.Run("the agent's health port", func(t *testing.T) {
		p := harness.NewPlace(t, "", "")
		p.AgentRefused(t, w.MustAdmin("token", "create", "--agent"),
			func(y string) string { return strings.Replace(y, p.Health, a.Health, 1) }, harness.ExitFailure,
			"health address "+a.Health, "address already in use")
		if _, err := os.Stat(p.AgentSocket()); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("the agent left its socket: %v", err)
		}
	})
	t.Run("the agent's state folder", func(t *testing.T) {
		dir := cluster.StateDir(w.Dir, a.Name)
		if dir == "none" {
			t.Skip("there is no /dev/shm: this machine offers no tmpfs to test with")
		}
		p := harness.NewPlace(t, "", "")
		p.AgentRefused(t, w.MustAdmin("token", "create", "--agent"),
			func(y string) string { return strings.Replace(y, "state_dir: none", "state_dir: "+dir, 1) },
			harness.ExitFailure,
			"the process that uses the directory "+dir)
	})
	t.Run("a state folder on a disk", func(t *testing.T) {
		p := harness.NewPlace(t, "", "")
		dir := filepath.Join(p.Member.Dir, "state")
		if onTmpfs(t, p.Member.Dir) {
			t.Skip("the temporary folder is a tmpfs here: there is no disk to test with")
		}
		p.AgentRefused(t, w.MustAdmin("token", "create", "--agent"),
			func(y string) string { return strings.Replace(y, "state_dir: none", "state_dir: "+dir, 1) },
			harness.ExitUsage,
			dir, "not on a tmpfs", "/run")
	})
}

func onTmpfs(t *testing.T, dir string) bool {
	t.Helper()
	var st syscall.Statfs_t
	if err := syscall.Statfs(dir, &st); err != nil {
		t.Fatal(err)
	}
	return st.Type == 0x01021994 // TMPFS_MAGIC
}

// stale leaves a socket that nobody listens on.
func stale(t *testing.T, path string) {
	t.Helper()
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if err != nil {
		t.Fatal(err)
	}
	l.SetUnlinkOnClose(false)
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
}

// TestStartConfiguration shows that every fault of a file is reported at once, and nothing is done.
func TestStartConfiguration(t *testing.T) {
	t.Parallel()
	long := filepath.Join(os.TempDir(), strings.Repeat("long", 30), "x.sock")
	for name, c := range map[string]struct {
		more string
		edit func(*harness.Place)
		says []string
	}{
		"an unknown field":   {"listn: 127.0.0.1:1\n", nil, []string{"line 8", "listn"}},
		"two faults at once": {"x509_ttl: 1s\njwt_ttl: 48h\n", nil, []string{"x509_ttl is 1s", "jwt_ttl is 2d"}},
		"a fault of form and one of content": {
			"listn: 127.0.0.1:1\nx509_ttl: 1s\n", nil, []string{"listn", "x509_ttl is 1s"},
		},
		"a version of the future": {"", func(p *harness.Place) {
			p.YAML = strings.Replace(p.YAML, "version: 1", "version: 9", 1)
		}, []string{"version 9 is newer"}},
		"a socket's path too long": {"", func(p *harness.Place) {
			p.YAML = strings.Replace(p.YAML, p.Socket, long, 1)
		}, []string{"admin socket", "107", "Choose a shorter path"}},
		"an x509pop CA without certificates": {
			"x509pop: {ca_file: /dev/null}\n", nil, []string{"/dev/null", "is not a regular file"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := harness.NewPlace(t, "ca-1", "")
			if c.edit != nil {
				c.edit(p)
			}
			p.NotStarted(t, c.more, harness.ExitUsage, c.says...)
			if _, err := os.Stat(p.Data("")); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("it made its data folder: %v", err)
			}
		})
	}
	t.Run("no file", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-1", "")
		p.Refused(t, harness.ExitFailure, []string{"reading the configuration", "/absent.yaml"}, "countersign",
			"server", "run", "-c", "/absent.yaml")
		p.Refused(t, harness.ExitFailure, []string{"reading the configuration", "/absent.yaml"}, "countersign-agent",
			"run", "-c", "/absent.yaml")
	})
	token, err := node.FormatToken(node.Token{
		Addresses: []string{"127.0.0.1:1"}, Pin: "sha256:" + strings.Repeat("00", 32), Secret: first(node.NewSecret()),
		Purpose: "agent",
	})
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		edit func(p *harness.Place, yaml string) string
		says []string
	}{
		"the agent's unknown field": {
			func(_ *harness.Place, y string) string { return y + "sokcet: /x\n" }, []string{"line 8", "sokcet"},
		},
		"two faults of the agent's": {func(_ *harness.Place, y string) string {
			return y + "key_type: dsa\nservers: [nowhere]\n"
		}, []string{"key_type \"dsa\"", "servers \"nowhere\""}},
		"the agent's socket too long": {func(p *harness.Place, y string) string {
			return strings.Replace(y, p.AgentSocket(), long, 1)
		}, []string{"Workload API socket", "107", "Choose a shorter path"}},
	} {
		t.Run(name, func(t *testing.T) {
			p := harness.NewPlace(t, "", "")
			p.AgentRefused(t, token, func(y string) string { return c.edit(p, y) }, harness.ExitUsage, c.says...)
		})
	}
}

func first[A, B any](a A, _ B) A { return a }

// TestNoCoreFiles: neither program leaves its memory on disk when it dies.
func TestNoCoreFiles(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	a := w.Agent()
	for name, pid := range map[string]int{"member": w.Members[0].PID(), "agent": a.PID()} {
		limits, err := os.ReadFile(fmt.Sprintf("/proc/%d/limits", pid))
		if err != nil {
			t.Fatal(err)
		}
		found := false
		for line := range strings.Lines(string(limits)) {
			if rest, ok := strings.CutPrefix(line, "Max core file size"); ok {
				found = true
				if f := strings.Fields(rest); len(f) < 2 || f[0] != "0" || f[1] != "0" {
					t.Errorf("%s: core file size %v", name, f)
				}
			}
		}
		if !found {
			t.Errorf("%s: no core file limit in %s", name, limits)
		}
	}
}
