//go:build integration

package consumers

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// The paths that examples/vault-agent uses.
const (
	machineSVID     = "/run/countersign-files-www-data/svid.pem"
	machineToken    = "/var/lib/web/vault-token"
	machinePassword = "/var/lib/web/db-password"
)

// appRoleMachine is the machine of the page, whose paths are all below root.
type appRoleMachine struct {
	*harness.World
	shell      *harness.Terminal
	root, port string
	places     *strings.Replacer
	client     *http.Client // has no certificate
}

func newAppRoleMachine(t *testing.T) *appRoleMachine {
	harness.NeedRoot(t)
	harness.NeedCondaProgram(t, cluster.Tool("vault/bin/vault"))
	pki, m := t.TempDir(), &appRoleMachine{port: harness.FreeAddress(t)}
	harness.WebPKI(t, pki)
	settings := fmt.Sprintf("vault_api: {listen: %q, cert_file: %s/web.pem, key_file: %[2]s/web.key, "+
		"kv_mounts: {secret: vault/secret/}}\n", m.port, pki)
	m.World = harness.NewWorldOf(t, harness.Bin, 1, settings, func(c *cluster.Cluster) {
		c.TrustDomain, c.AgentTokenFlags = pageDomain, []string{"--label", "role=web"}
	})
	agent, err := m.StartAgent(m.Ctx, "")
	if err != nil {
		t.Fatal(err)
	}

	m.root = filepath.Join(m.Dir, "machine")
	m.places = strings.NewReplacer("/etc/", m.root+"/etc/", "/run/", m.root+"/run/", "/var/", m.root+"/var/",
		"vault.example.org:8200", m.port)
	m.shell = &harness.Terminal{
		T: t, Ctx: m.Ctx, Dir: m.Dir, Enter: func(f func() error) error { return f() },
		Env: []string{
			"PATH=" + harness.Bin + ":" + os.Getenv("PATH"), "COUNTERSIGN_ADMIN_SOCKET=" + m.Members[0].Socket,
			"SPIFFE_ENDPOINT_SOCKET=" + agent.Endpoint(),
		},
	}
	m.shell.OK(m.places.Replace("chmod 711 .; mkdir -p /etc/countersign /etc/vault.d; " +
		"install -d -o www-data /run/countersign-files-www-data /var/lib/web"))

	ca := harness.TextOf(t, pki+"/ca.pem")
	m.save("/etc/vault.d/ca.pem", ca)
	conf := &tls.Config{RootCAs: x509.NewCertPool()}
	conf.RootCAs.AppendCertsFromPEM([]byte(ca))
	m.client = &http.Client{Transport: &http.Transport{TLSClientConfig: conf}, Timeout: time.Minute}
	t.Cleanup(m.client.CloseIdleConnections)
	return m
}

func (m *appRoleMachine) save(path, text string) {
	if err := os.WriteFile(m.root+path, []byte(m.places.Replace(text)), 0o644); err != nil {
		m.T.Fatal(err)
	}
}

// service starts a command as www-data. It runs in Vault's directory, because that user cannot enter the parents.
func (m *appRoleMachine) service(name, line string) {
	log := harness.NewLines()
	argv := append([]string{"env", "-i", "-C", cluster.Tool("vault/bin"), "HOME=" + m.root}, m.shell.Env...)
	argv = append(argv, strings.Fields("setpriv --reuid www-data --regid www-data --clear-groups --pdeathsig keep "+
		m.places.Replace(line))...)
	if _, err := m.Start(name, nil, log, argv...); err != nil {
		m.T.Fatal(err)
	}

	harness.NoteRun(m.T, line)
	m.T.Cleanup(func() {
		if m.T.Failed() {
			m.T.Logf("--- %s\n%s", name, log.Tail(30))
		}
	})
}

// read asks for a secret as an application does, with the token that is now in the file.
func (m *appRoleMachine) read(tokenFile, name string, want int) error {
	token, err := os.ReadFile(m.root + tokenFile)
	if err != nil {
		return err
	}

	req, _ := http.NewRequestWithContext(m.Ctx, http.MethodGet, "https://"+m.port+"/v1/secret/data/"+name, nil)
	req.Header.Set("X-Vault-Token", string(token))
	res, err := m.client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()

	if res.StatusCode != want {
		body, _ := io.ReadAll(res.Body)
		return fmt.Errorf("reading %s with %s: status %d %s, want %d", name, tokenFile, res.StatusCode, body, want)
	}
	return nil
}

func (m *appRoleMachine) awaitRead(tokenFile string, want int) {
	m.T.Helper()
	m.Eventually("a read with the token", func() error { return m.read(tokenFile, "shop/db", want) })
}

// svidExpiry returns the zero time while there is no SVID.
func (m *appRoleMachine) svidExpiry() time.Time {
	svid, err := tls.LoadX509KeyPair(m.root+machineSVID, m.root+machineSVID)
	if err != nil {
		return time.Time{}
	}
	return svid.Leaf.NotAfter
}

func (m *appRoleMachine) putPassword(password string) {
	m.shell.OK(`printf '{"password": "` + password + `"}' | countersign secret put vault/secret/shop/db`)
}

// TestMoveFromAppRole follows the page with the real Vault Agent, through a revocation and two expiries of the SVID.
func TestMoveFromAppRole(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	m := newAppRoleMachine(t)
	m.putPassword("first")
	m.shell.OK("printf private | countersign secret put vault/secret/bank/db")

	config := harness.TextOf(t, "../examples/vault-agent/agent.hcl")
	m.save("/etc/vault.d/agent.hcl", config)
	m.save("/etc/countersign/files-www-data.yaml", harness.TextOf(t, "../examples/vault-agent/files.yaml"))

	// Vault Agent starts before its certificate exists, as it may at boot.
	m.service("vault-agent", "./vault agent -config /etc/vault.d/agent.hcl")
	for _, line := range harness.DutyLines(t) {
		switch {
		case line.Under("1. Create an entry and a policy"):
			m.shell.OK(line.Text)
		case line.Under("2. Keep the SVID in a file"):
			m.service("files", line.Text)
		default:
			awaitFile(m.World, m.root+machinePassword, "first")
			m.Eventually("the machine has arrived", func() error {
				_, _, err := m.shell.Run("{ " + line.Text + " ; } | grep spiffe://example.org/web")
				return err
			})
		}
	}
	m.awaitRead(machineToken, http.StatusOK)
	if err := m.read(machineToken, "bank/db", http.StatusForbidden); err != nil {
		t.Error(err)
	}

	// Neither the token's renewal nor the template's next read is due for minutes, so only the new SVID causes a login.
	const readOnce = "/var/lib/web/old-token"
	m.save(readOnce, harness.TextOf(t, m.root+machineToken))
	m.MustAdmin("revocation", "create", "--id", "spiffe://example.org/web")
	m.awaitRead(readOnce, http.StatusForbidden)
	m.awaitRead(machineToken, http.StatusOK)

	// A lifetime of 20 seconds leaves a busy machine five for each login.
	m.shell.OK("countersign entry update --x509-ttl 20s $(countersign entry list -o json | jq -r '.. | .id? // empty')")
	m.Eventually("the file has a short SVID", func() error {
		if left := time.Until(m.svidExpiry()); left < 10*time.Second || left > 20*time.Second {
			return fmt.Errorf("the SVID expires in %v", left)
		}
		return nil
	})

	const staleToken = "/var/lib/web/stale-token"
	m.save("/etc/vault.d/stale.hcl", strings.NewReplacer("reload        = true", "", machineToken, staleToken,
		machinePassword, machinePassword+"-stale").Replace(config))
	m.service("vault-agent without reload", "./vault agent -config /etc/vault.d/stale.hcl")
	m.awaitRead(staleToken, http.StatusOK)

	for n := 1; n <= 2; n++ {
		for expiry := m.svidExpiry(); time.Since(expiry) < time.Second && harness.Pause(m.Ctx, 200*time.Millisecond); {
			if err := m.read(machineToken, "shop/db", http.StatusOK); err != nil {
				t.Fatalf("around expiry %d of the SVID: %v", n, err)
			}
		}
	}
	if err := m.read(staleToken, "shop/db", http.StatusForbidden); err != nil {
		t.Errorf("without reload: %v", err)
	}

	m.putPassword("second")
	awaitFile(m.World, m.root+machinePassword, "second")
}
