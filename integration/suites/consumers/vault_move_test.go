//go:build integration

package consumers

import (
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	rbacv1 "k8s.io/api/rbac/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const vaultGuide = "migrate/from-vault.md"

// hostName plays the name that Vault's clients dial. It passes TLS through.
type hostName struct {
	net.Listener
	mu     sync.Mutex
	target string
	open   []net.Conn
}

// pointAt also closes the connections to the previous server, as the restart in the guide does.
func (h *hostName) pointAt(target string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, c := range h.open {
		c.Close()
	}
	h.target, h.open = target, nil
}

func (h *hostName) serve() {
	relay := func(to, from net.Conn) {
		io.Copy(to, from)
		to.Close()
	}
	for {
		client, err := h.Accept()
		if err != nil {
			return
		}

		h.mu.Lock()
		if server, err := net.Dial("tcp", h.target); err != nil {
			client.Close()
		} else {
			h.open = append(h.open, client)
			go relay(client, server)
			go relay(server, client)
		}
		h.mu.Unlock()
	}
}

// vaultMove is a team's Vault and Kubernetes cluster, and the member that is to replace Vault.
type vaultMove struct {
	*harness.World
	vault    *realVault
	kube     *harness.KubeAPI
	shell    *harness.Terminal
	host     *hostName
	port     string // the member's address for Vault's clients
	operator string // the kubeconfig of External Secrets
}

// fillVault gives Vault two mounts and six roles.
func fillVault(v *realVault) {
	type object = map[string]any
	v.do(http.MethodDelete, "sys/mounts/transit", nil, nil)
	v.do(http.MethodPost, "sys/mounts/infra", object{"type": "kv-v2"}, nil)

	var method struct{ Accessor string }
	v.do(http.MethodGet, "sys/auth/kubernetes/prod", nil, &method)
	const databases = `path "secret/data/+/db" {capabilities = ["read"]}`
	for name, policy := range map[string]string{
		"web": `path "secret/data/{{identity.entity.aliases.` + method.Accessor +
			`.metadata.service_account_namespace}}/*" {capabilities = ["read"]}`,
		"sync": `path "infra/*" {capabilities = ["read", "list"]}
			path "infra/data/bank/*" {capabilities = ["deny"]}`,
		"api": databases, "cart": databases, "mail": databases, "report": databases,
	} {
		v.do(http.MethodPut, "sys/policies/acl/"+name, object{"policy": policy}, nil)
		v.do(http.MethodPost, "auth/kubernetes/prod/role/"+name, object{
			"token_policies": name, "bound_service_account_names": name, "bound_service_account_namespaces": "shop",
		}, nil)
	}
}

func (m *vaultMove) putInVault(path string, data map[string]string) {
	m.Eventually("Vault's new mount accepts writes", func() error {
		return m.vault.root.Do(m.Ctx, http.MethodPost, path, map[string]any{"data": data}, nil)
	})
}

func newVaultMove(t *testing.T) *vaultMove {
	v, k := startVault(t), harness.NewKubeAPI(t)
	m := &vaultMove{vault: v, kube: k, shell: k.Terminal(), port: harness.FreeAddress(t)}
	m.shell.Env = append(m.shell.Env, v.adminEnv()...)
	for name, text := range map[string]string{
		"vault.crt":        harness.TextOf(t, filepath.Join(v.dir, "vault-cert.pem")),
		"vault.key":        harness.TextOf(t, filepath.Join(v.dir, "vault-key.pem")),
		"export.sh":        blockAfter(t, "secrets/secrets.md", "`export.sh`"),
		"export-access.sh": blockAfter(t, vaultGuide, "`export-access.sh`"),
		"values.yaml":      blockAfter(t, vaultGuide, "Add these values"),
	} {
		harness.WriteFile(t, m.file(name), []byte(text))
	}

	k.Namespace("vault")
	k.Namespace("countersign")
	m.shell.OK("kubectl create service clusterip vault -n vault --tcp 8200")
	k.Account("default", "default")
	k.Account("shop", "sync")
	m.operator = k.Kubeconfig("external-secrets", rbacv1.PolicyRule{
		APIGroups: []string{""}, Resources: []string{"serviceaccounts/token"}, Verbs: []string{"create"},
	})
	k.Kubeconfig("vault", harness.MayReview())
	v.do(http.MethodPost, "sys/auth/kubernetes/prod", map[string]any{"type": "kubernetes"}, nil)
	v.do(http.MethodPost, "auth/kubernetes/prod/config", map[string]any{
		"kubernetes_host": k.URL, "kubernetes_ca_cert": harness.TextOf(t, filepath.Join(k.Dir, "pki", "ca.crt")),
		"token_reviewer_jwt": k.Request("default", "vault", "", nil), "disable_local_ca_jwt": true,
	}, nil)
	fillVault(v)

	listener, err := net.Listen("tcp", harness.FreeAddress(t))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	m.host = &hostName{Listener: listener, target: v.address}
	go m.host.serve()

	m.World = harness.NewWorldOf(t, harness.Bin, 1, m.settings(t),
		func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	m.shell.Env = append(m.shell.Env, "COUNTERSIGN_ADMIN_SOCKET="+m.Members[0].Socket)
	m.MustAdmin("kube", "delete", "test")
	m.MustAdmin("kube", "add", "main", "--issuer", harness.KubeIssuer, "--token-review",
		"--kubeconfig", k.Kubeconfig("countersign", harness.MayReview(), harness.MayWatch()))
	return m
}

func (m *vaultMove) file(name string) string { return filepath.Join(m.shell.Dir, name) }

// settings returns the section vault_api that the chart makes of the guide's values. There is no kubelet, so the member
// is a process with its own address and paths.
func (m *vaultMove) settings(t *testing.T) string {
	rendered := m.shell.OK(`countersign install kube --trust-domain example.org -f bin/image/values.yaml \
		-f values.yaml --set seal.keySecret=countersign-seal |
		kubectl create --dry-run=client -f - -o json | jq -r '.data."server.yaml" // empty'`)
	var server struct {
		VaultAPI map[string]any `json:"vault_api"`
	}
	if err := yaml.Unmarshal([]byte(rendered), &server); err != nil {
		t.Fatal(err)
	}

	section, _ := yaml.Marshal(server)
	return strings.NewReplacer(":8200", m.port, "/etc/countersign-vault-api/tls", m.file("vault")).
		Replace(string(section))
}

// follow runs the commands of some sections of the guide.
func (m *vaultMove) follow(headings ...string) {
	m.T.Helper()
	for _, heading := range headings {
		for _, line := range harness.DutyLines(m.T) {
			if line.Under(heading) {
				m.shell.OK(line.Text)
			}
		}
	}
}

// podAgent is the Vault Agent of one pod.
type podAgent struct {
	*cluster.Process
	log     *harness.Lines
	renders func(want string)
}

// agentSettings are further lines for the blocks vault and template_config.
type agentSettings struct{ vault, templates string }

// startAgent starts a Vault Agent with a pod's default token.
func (m *vaultMove) startAgent(pod string, more agentSettings) podAgent {
	token, config, rendered := m.file(pod+".token"), m.file(pod+".hcl"), m.file(pod+".rendered")
	harness.WriteFile(m.T, token, []byte(m.kube.Token(m.kube.Pod("shop", pod, "web", "node-1"), "")))
	harness.WriteFile(m.T, config, fmt.Appendf(nil, `
		vault {
			address = "https://%s"
			ca_cert = %q
			%s
		}
		auto_auth {
			method "kubernetes" { mount_path = "auth/kubernetes/prod", config = { role = "web", token_path = %q } }
		}
		template_config {
			static_secret_render_interval = "1s"
			%s
		}
		template {
			destination = %q
			contents = "{{ with secret \"secret/shop/db\" }}{{ .Data.data.password }}{{ end }}"
		}`, m.host.Addr(), m.vault.caFile, more.vault, token, more.templates, rendered))

	log := harness.NewLines()
	agent, err := m.Start("vault-agent", nil, log, "env", "-i", "HOME="+m.shell.Dir,
		cluster.Tool("vault/bin/vault"), "agent", "-config", config)
	if err != nil {
		m.T.Fatal(err)
	}
	return podAgent{agent, log, func(want string) {
		m.T.Helper()
		awaitFile(m.World, rendered, want)
	}}
}

func awaitFile(w *harness.World, path, want string) {
	w.T.Helper()
	w.Eventually("Vault Agent renders "+want, func() error {
		if got, err := os.ReadFile(path); string(got) != want {
			return fmt.Errorf("%s has %q (%v)", filepath.Base(path), got, err)
		}
		return nil
	})
}

// externalSecret reads a key through a SecretStore with this serviceAccountRef, and looks for a text in the result.
func (m *vaultMove) externalSecret(account, key, want string) {
	m.T.Helper()
	ca := base64.StdEncoding.EncodeToString([]byte(harness.TextOf(m.T, m.vault.caFile)))
	store := fmt.Sprintf(`{"kind": "SecretStore", "metadata": {"name": "vault", "namespace": "shop"},
		"spec": {"provider": {"vault": {"server": "https://%s", "path": "infra", "version": "v2", "caBundle": %q,
		"auth": {"kubernetes": {"mountPath": "kubernetes/prod", "role": "sync", "serviceAccountRef": %s}}}}}}`,
		m.host.Addr(), ca, account)

	cmd := exec.CommandContext(m.Ctx, cluster.Tool("secretstore/bin/secretstore"), store, key)
	cmd.Env = []string{"KUBECONFIG=" + m.operator, "HOME=" + m.shell.Dir}
	got, err := cmd.CombinedOutput()
	if !strings.Contains(string(got), want) || (err != nil) != (want == forbiddenByVault) {
		m.T.Errorf("External Secrets reads %q for %s (%v), want %q", got, key, err, want)
	}
}

const forbiddenByVault = "Code: 403"

// TestMoveFromVault follows the guide there and back, while the clients keep their configuration.
func TestMoveFromVault(t *testing.T) {
	harness.Slow(t, "kubernetes", "kubeapi", "secretstore")
	harness.TypesManual(t)
	m := newVaultMove(t)
	m.putInVault("secret/data/shop/db", map[string]string{"password": "first"})
	m.putInVault("infra/data/database/orders", map[string]string{"password": "orders", "port": "5432"})
	m.putInVault("infra/data/bank/db", map[string]string{"password": "private"})

	const account, orders = `{"name": "sync"}`, "map[password:orders port:5432]"
	operatorReads := func() {
		t.Helper()
		m.externalSecret(account, "database/orders", orders)
		m.externalSecret(account, "database/", `map[database/orders:{"password":"orders","port":"5432"}]`)
		m.externalSecret(account, "bank/db", forbiddenByVault)
	}
	agent := m.startAgent("web-1", agentSettings{})
	agent.renders("first")
	operatorReads()

	script := harness.TextOf(t, m.file("export-access.sh"))
	if _, err := m.vault.runWithPolicy(`path "*" { capabilities = ["read"] }`, script); err == nil {
		t.Error("the export succeeds with a token that may not list the policies")
	}

	m.follow("1. Open the port", "2. Import the secrets", "3. Import the policies")

	// A repeated import must not lead --prune to delete the policies of the first.
	for _, line := range harness.DutyLines(t) {
		if line.Under("3. Import the policies") && strings.HasPrefix(line.Text, "countersign") {
			m.shell.OK(line.Text)
		}
	}

	m.follow("4. Switch")
	m.host.pointAt(m.port)
	operatorReads()
	m.Eventually("Vault Agent reads from the member", func() error {
		_, _, err := m.shell.Run("countersign secret uses vault/secret/shop/db | grep sa/web")
		return err
	})
	agent.renders("first")
	m.shell.OK(`printf '{"password": "second"}' | countersign secret put vault/secret/shop/db`)
	agent.renders("second")

	m.follow("Go back")
	m.host.pointAt(m.vault.address)
	agent.Kill()
	m.startAgent("web-2", agentSettings{}).renders("first")
	operatorReads()

	removeSetting := func(text string) {
		member := m.Members[0]
		member.Kill()
		harness.Change(t, filepath.Join(member.Dir, "server.yaml"), func(settings []byte) []byte {
			return []byte(strings.Replace(string(settings), text, "", 1))
		})
		if err := m.RestartMember(m.Ctx, member); err != nil {
			t.Fatal(err)
		}
		m.host.pointAt(m.port)
	}

	// Tighten the audience.
	const tightened = `{"name": "sync", "audiences": ["vault"]}`
	removeSetting("- " + harness.KubeIssuer)
	m.externalSecret(tightened, "database/orders", orders)
	m.externalSecret(account, "database/orders", forbiddenByVault)

	// External Secrets must not take the secrets of a forgotten mount for deleted.
	removeSetting("infra: vault/infra/")
	m.externalSecret(tightened, "database/orders", forbiddenByVault)
	m.externalSecret(tightened, "database/", forbiddenByVault)
}
