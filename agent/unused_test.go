package agent

import (
	"crypto"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/attestor/node"
)

func TestChangedCredentialIsReported(t *testing.T) {
	for _, row := range [][2]string{
		{"token", "token"}, {"token", "new token"}, {"token", "certificate"}, {"certificate", "token"},
		{"certificate", "certificate"}, {"certificate", "new certificate"}, {"east", "east"}, {"east", "west"},
	} {
		t.Run(row[0]+" to "+row[1], func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.memoryMember("a")
				certificate := func() Credential {
					key := agenttest.NewKey()
					chain := [][]byte{c.ca.Leaf(web().id, key.Public(), time.Hour, nil), c.ca.Issuer.Raw}
					return X509Pop(func() ([][]byte, crypto.Signer, error) { return chain, key, nil })
				}
				podToken := func() ([]byte, error) { return []byte("token"), nil }
				secret, _ := node.NewSecret()
				base, _ := c.keeping(t)
				base.StateDir = memoryDir(t)
				joined := c.records
				credentials := map[string]Credential{
					"token": base.Credential, "new token": JoinToken(secret),
					"certificate": certificate(), "new certificate": certificate(),
					"east": KubeToken("east", podToken), "west": KubeToken("west", podToken),
				}
				runWith := func(name string, wantNote bool) *running {
					cfg := base
					cfg.Credential, c.records = credentials[name], joined
					if cfg.Credential.reusable() {
						cfg.KeyFile, c.records = "", nil
					}
					a := run(t, cfg)
					idOf(t, a)
					if notes := strings.Join(a.Notes(), "; "); strings.Contains(notes, "not in use") != wantNote {
						t.Errorf("with %s the agent reports %q, want a note: %t", name, notes, wantNote)
					}
					a.halt()
					synctest.Wait()
					return a
				}
				runWith(row[0], false)
				a := runWith(row[1], row[0] != row[1])
				if err := os.Remove(a.dir.OwnPath()); err != nil { // as the note advises
					t.Fatal(err)
				}
				runWith(row[1], false)
				if c.attested != 2 {
					t.Errorf("the agent attested %d times, want once with each credential", c.attested)
				}
			})
		})
	}
}

func TestUnreadableCredentialGetsSafeAdvice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		cfg := c.config()
		cfg.StateDir = memoryDir(t)
		a := run(t, cfg)
		idOf(t, a)
		a.halt()
		cfg.Credential = X509Pop(func() ([][]byte, crypto.Signer, error) { return nil, nil, os.ErrPermission })
		a = run(t, cfg)
		idOf(t, a)
		notes := strings.Join(a.Notes(), "; ")
		if !strings.Contains(notes, os.ErrPermission.Error()) || strings.Contains(notes, a.dir.OwnPath()) {
			t.Errorf("the agent reports %q, want the cause and no advice to delete its saved identity", notes)
		}
	})
}

type withSetting struct {
	Credential
	setting string
}

func (c withSetting) Describe() (kind, setting string) { return node.KindKube, c.setting }

// Neither the agent's ID nor a key file shows these changes.
func TestChangedSettingIsReported(t *testing.T) {
	for _, kind := range []string{"token", "described"} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.memoryMember("a")
			cfg := c.config()
			cfg.StateDir = memoryDir(t)
			secret, _ := node.NewSecret()
			first, second := cfg.Credential, JoinToken(secret)
			if kind == "described" {
				pod := KubeToken("east", func() ([]byte, error) { return []byte("token"), nil })
				first, second = withSetting{pod, "one"}, withSetting{pod, "two"}
			}
			for i, credential := range []Credential{first, first, second, second, first} {
				cfg.Credential = credential
				a := run(t, cfg)
				idOf(t, a)
				notes, want := strings.Join(a.Notes(), "; "), credential == second
				if strings.Contains(notes, "has changed") != want {
					t.Errorf("%s, start %d: the agent reports %q, want a note: %t", kind, i+1, notes, want)
				}
				a.halt()
				synctest.Wait()
			}
		})
	}
}
