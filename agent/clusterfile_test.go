package agent

import (
	"bytes"
	"crypto"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/state"
	"countersign.io/countersign/api/distrust"
)

// certificateMachine returns a cluster of two members, and the configuration of an x509pop agent that names the first.
func certificateMachine(t *testing.T) (*cluster, Config) {
	c := newCluster(t)
	c.memoryMember("a")
	cfg := c.config()
	c.memoryMember("b")

	key := agenttest.NewKey()
	chain := [][]byte{c.ca.Leaf("spiffe://example.org/node", key.Public(), time.Hour, nil), c.ca.Issuer.Raw}
	cfg.Credential = X509Pop(func() ([][]byte, crypto.Signer, error) { return chain, key, nil })
	cfg.KeyFile = filepath.Join(t.TempDir(), "data", "agent.json")
	return c, cfg
}

// boot runs an agent for long enough to try every member, on virtual time.
func boot(t *testing.T, cfg Config) *running {
	a := run(t, cfg)
	time.Sleep(30 * time.Second)
	synctest.Wait()
	return a
}

// replaceRoot moves the cluster and its running agents to a root that no cross-certificate leads to.
func (c *cluster) replaceRoot(next *agenttest.CA) {
	for _, m := range c.members {
		m.set(func() { m.ca = next })
	}
	c.locked(func() {
		b := next.Bundle()
		b.Sequence = c.bundle.Sequence + 1
		c.bundle, c.signs = b, next
	})
	c.push(c.state())
	synctest.Wait()
}

func TestRebootAfterTheClusterHasChanged(t *testing.T) {
	for name, row := range map[string]struct {
		change  func(c *cluster, cfg *Config)
		returns bool
	}{
		"the same settings":  {func(*cluster, *Config) {}, true},
		"the current pin":    {func(c *cluster, cfg *Config) { cfg.Pin = c.signs.Pin() }, true},
		"the current server": {func(c *cluster, cfg *Config) { cfg.Servers = []string{c.members[1].addr} }, true},
		"another server":     {func(_ *cluster, cfg *Config) { cfg.Servers = []string{"elsewhere:1"} }, false},
		"no file":            {func(_ *cluster, cfg *Config) { cfg.KeyFile = "" }, false},
		"another pin": {func(c *cluster, cfg *Config) {
			cfg.Pin, cfg.Servers = agenttest.NewCA().Pin(), []string{c.members[1].addr}
		}, false},
		"another trust domain": {func(_ *cluster, cfg *Config) {
			cfg.TrustDomain = spiffeid.RequireTrustDomainFromString("other.org")
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, cfg := certificateMachine(t)
				a := boot(t, cfg)
				c.replaceRoot(agenttest.NewCA())
				saved := must(os.ReadFile(cfg.KeyFile)) // a machine may lose its power at any time
				a.halt()
				c.members[0].stop()

				changed := cfg
				row.change(c, &changed)
				a = boot(t, changed)
				if err := a.Ready(); (err == nil) != row.returns {
					t.Errorf("after the reboot, Ready() = %v, want the agent to return: %t", err, row.returns)
				}
				a.halt()
				if !row.returns && !bytes.Equal(must(os.ReadFile(cfg.KeyFile)), saved) {
					t.Error("a start with wrong settings changed the file")
				}
			})
		})
	}
}

func TestRebootBeginsWithWhatWorkedLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cfg := certificateMachine(t)
		behindBalancer(c, &cfg)
		boot(t, cfg).halt()

		a := run(t, cfg)
		synctest.Wait()
		if err := a.Ready(); err != nil {
			t.Errorf("Ready() = %v, want a session without any wait", err)
		}
		if order := a.link.Addresses(); order[0] == cfg.Servers[0] {
			t.Errorf("after the boot, the order is %v, want the members first", order)
		}
	})
}

func TestRememberedMembersOutlastTheirRoots(t *testing.T) {
	for name, row := range map[string]struct {
		change  func(*Config)
		known   int
		returns bool
	}{
		"the new pin":   {func(*Config) {}, 2, true},
		"a wrong pin":   {func(cfg *Config) { cfg.Pin = agenttest.NewCA().Pin() }, 2, false},
		"other servers": {func(cfg *Config) { cfg.Servers = []string{"elsewhere:1"} }, 1, false},
		"another trust domain": {func(cfg *Config) {
			cfg.TrustDomain = spiffeid.RequireTrustDomainFromString("other.org")
		}, 1, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			c, cfg := certificateMachine(t)
			boot(t, cfg).halt()
			c.replaceRoot(agenttest.NewCA())
			c.members[0].stop()

			cfg.Pin = c.signs.Pin()
			row.change(&cfg)
			a := boot(t, cfg)
			if known := a.link.Addresses(); (a.Ready() == nil) != row.returns || len(known) != row.known {
				t.Errorf("%s: Ready() = %v with the addresses %v, want %d of them and a return: %t",
					name, a.Ready(), known, row.known, row.returns)
			}
		})
	}
}

func TestChangedServersCountAtARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cfg := certificateMachine(t)
		cfg.StateDir = memoryDir(t)
		boot(t, cfg).halt()
		c.members[0].stop()

		moved := cfg
		moved.Servers = []string{"elsewhere:1"}
		for range 2 {
			a := boot(t, moved)
			if a.Ready() == nil {
				t.Error("the agent connected to a saved member, want it to try only the new server")
			}
			a.halt()
		}
		if err := boot(t, cfg).Ready(); err != nil {
			t.Errorf("after the change was undone, Ready() = %v, want nil", err)
		}
	})
}

func TestRebootKeepsRevokedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cfg := certificateMachine(t)
		a := boot(t, cfg)
		a.compromised.Add(distrust.Hash(c.ca.Root.RawSubjectPublicKeyInfo))
		a.halt()
		if err := boot(t, cfg).Ready(); err == nil || !strings.Contains(err.Error(), "revoked as compromised") {
			t.Errorf("Ready() = %v, want the revoked root to be rejected although it is pinned and saved", err)
		}
	})
}

func TestRebootWithAChangedBundleFile(t *testing.T) {
	for name, followsCluster := range map[string]bool{"an earlier root": true, "another root": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, cfg := certificateMachine(t)
				published, next := c.ca, agenttest.NewCA()
				cfg.Pin, cfg.Roots = "", func() (roots [][]byte, _ error) {
					c.locked(func() { roots = [][]byte{published.Root.Raw} })
					return roots, nil
				}
				a := boot(t, cfg)

				c.locked(func() { published = next })
				if followsCluster {
					c.replaceRoot(next)
					time.Sleep(time.Minute)
					c.replaceRoot(agenttest.NewCA())
				}
				a.halt()

				if err := boot(t, cfg).Ready(); (err == nil) != followsCluster {
					t.Errorf("Ready() = %v, want the remembered roots to count: %t", err, followsCluster)
				}
			})
		})
	}
}

func TestUnusableClusterFileIsReported(t *testing.T) {
	for name, obstruct := range map[string]func(t *testing.T, path string) (repair func()){
		"no directory": func(t *testing.T, path string) func() {
			must(os.Create(filepath.Dir(path))).Close()
			return func() { os.Remove(filepath.Dir(path)) }
		},
		"another agent's": func(t *testing.T, path string) func() {
			other := &state.ClusterFile{Path: path}
			if err := other.Lock(); err != nil {
				t.Fatal(err)
			}
			return other.Close
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, cfg := certificateMachine(t)
				repair := obstruct(t, cfg.KeyFile)
				a := boot(t, cfg)
				expect := func(want int) {
					t.Helper()
					var faults []string
					c.locked(func() { faults = c.acks[len(c.acks)-1].NodeFaults })
					if a.Ready() != nil || len(a.Notes()) != want || len(faults) != want {
						t.Errorf("Ready() = %v with the notes %q and the faults %q, want nil and %d of each",
							a.Ready(), a.Notes(), faults, want)
					}
					if _, err := os.Stat(cfg.KeyFile); (err == nil) != (want == 0) {
						t.Errorf("looking for the file: %v, want it to exist only after the repair", err)
					}
				}
				expect(1)

				repair()
				time.Sleep(2 * state.RetryKeyFile)
				synctest.Wait()
				expect(0)
			})
		})
	}
}
