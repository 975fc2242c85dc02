//go:build integration

package consumers

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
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
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/store/seal"
)

// realVault is a Vault server in development mode: in memory, unsealed, on loopback.
type realVault struct {
	t                        *testing.T
	proc                     *cluster.Process
	dir, address             string
	root                     *vault.Client
	caFile, token, unsealKey string
}

func startVault(t *testing.T, env ...string) *realVault {
	t.Helper()
	program := cluster.Tool("vault/bin/vault")
	harness.NeedCondaProgram(t, program)
	v := &realVault{t: t, dir: t.TempDir()}
	v.caFile, v.token = filepath.Join(v.dir, "vault-ca.pem"), filepath.Join(v.dir, "token")
	var err error
	if v.address, err = cluster.FreeAddress(); err != nil {
		t.Fatal(err)
	}
	// Without clustering Vault does not take the next port too.
	settings := filepath.Join(v.dir, "vault.hcl")
	if err := os.WriteFile(settings, []byte("disable_clustering = true\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	c := &cluster.Cluster{Dir: v.dir}
	t.Cleanup(c.Close)
	r, w := io.Pipe()
	v.proc, err = c.Start("vault", env, w, program, "server", "-dev-tls", "-dev-no-store-token",
		"-dev-tls-cert-dir", v.dir, "-dev-listen-address", v.address, "-config", settings)
	if err != nil {
		t.Fatal(err)
	}
	rootToken := make(chan string, 1)
	go func() { // reads to the end, or the process would block
		for lines := bufio.NewScanner(r); lines.Scan(); {
			if key, ok := strings.CutPrefix(lines.Text(), "Unseal Key: "); ok {
				v.unsealKey = key
			} else if token, ok := strings.CutPrefix(lines.Text(), "Root Token: "); ok {
				rootToken <- token
			}
		}
	}()
	select {
	case token := <-rootToken:
		if err := os.WriteFile(v.token, []byte(token), 0o600); err != nil {
			t.Fatal(err)
		}
	case <-v.proc.Done():
		t.Fatal("Vault ended at its start")
	case <-time.After(time.Minute):
		t.Fatal("Vault does not start")
	}
	if v.root, err = vault.New(vault.Config{
		Address: "https://" + v.address, CAFile: v.caFile, TokenFile: v.token,
	}); err != nil {
		t.Fatal(err)
	}
	v.do(http.MethodPost, "sys/mounts/transit", map[string]any{"type": "transit"}, nil)
	v.do(http.MethodPost, "transit/keys/countersign", map[string]any{}, nil)
	return v
}

func (v *realVault) do(method, path string, in, out any) {
	v.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := v.root.Do(ctx, method, path, in, out); err != nil {
		v.t.Fatal(err)
	}
}

// pki mounts an engine whose authority is an intermediate below a root in another engine, as companies have it.
func (v *realVault) pki() *x509.Certificate {
	v.t.Helper()
	for _, mount := range []string{"root-pki", "pki"} {
		v.do(http.MethodPost, "sys/mounts/"+mount,
			map[string]any{"type": "pki", "config": map[string]any{"max_lease_ttl": "24h"}}, nil)
	}
	var root struct{ Certificate string }
	v.do(http.MethodPost, "root-pki/root/generate/internal",
		map[string]any{"common_name": "A Company Root", "ttl": "24h", "key_type": "ec", "key_bits": 384}, &root)
	var req struct{ CSR string }
	v.do(http.MethodPost, "pki/intermediate/generate/internal",
		map[string]any{"common_name": "A Company Issuing CA", "key_type": "rsa", "key_bits": 2048}, &req)
	var signed struct{ Certificate string }
	v.do(http.MethodPost, "root-pki/root/sign-intermediate",
		map[string]any{"csr": req.CSR, "common_name": "A Company Issuing CA", "ttl": "20h"}, &signed)
	v.do(http.MethodPost, "pki/intermediate/set-signed",
		map[string]any{"certificate": signed.Certificate + "\n" + root.Certificate}, nil)
	block, _ := pem.Decode([]byte(root.Certificate))
	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		v.t.Fatal(err)
	}
	return cert
}

// appRole makes a role that may have authorities signed and use the transit key, and nothing else.
func (v *realVault) appRole() (roleID, secretFile string) {
	v.t.Helper()
	v.do(http.MethodPost, "sys/policies/acl/countersign", map[string]any{"policy": `
path "pki/root/sign-intermediate" { capabilities = ["update"] }
path "pki/cert/ca_chain"          { capabilities = ["read"] }
path "transit/encrypt/countersign" { capabilities = ["update"] }
path "transit/decrypt/countersign" { capabilities = ["update"] }
`}, nil)
	v.do(http.MethodPost, "sys/auth/approle", map[string]any{"type": "approle"}, nil)
	v.do(http.MethodPost, "auth/approle/role/countersign",
		map[string]any{"token_policies": "countersign", "token_ttl": "20s", "token_max_ttl": "1m"}, nil)
	var role struct {
		RoleID string `json:"role_id"`
	}
	v.do(http.MethodGet, "auth/approle/role/countersign/role-id", nil, &role)
	var secret struct {
		SecretID string `json:"secret_id"`
	}
	v.do(http.MethodPost, "auth/approle/role/countersign/secret-id", map[string]any{}, &secret)
	secretFile = filepath.Join(v.dir, "secret-id")
	if err := os.WriteFile(secretFile, []byte(secret.SecretID), 0o600); err != nil {
		v.t.Fatal(err)
	}
	return role.RoleID, secretFile
}

func TestVaultProbeCreatesNoTransitKey(t *testing.T) {
	v := startVault(t)
	kek, err := seal.OpenKEK(t.Context(), "transit:transit/backup", seal.Options{Vault: v.root})
	if err != nil {
		t.Fatal(err)
	}
	encrypt := func(ctx context.Context) error {
		_, err := kek.Wrap(ctx, make([]byte, 32), []byte("backup"))
		return err
	}
	if _, err := probe.Once(t.Context(), encrypt); !errors.Is(err, probe.NotVerified) {
		t.Errorf("got %v for a missing key, want it to be not verified", err)
	}
	err = v.root.Do(t.Context(), http.MethodGet, "transit/keys/backup", nil, nil)
	if !errors.Is(err, vault.ErrNotFound) {
		t.Errorf("got %v for reading the key after a probe, want it to be missing", err)
	}
	if err := encrypt(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := probe.Once(t.Context(), encrypt); err != nil {
		t.Errorf("the probe fails after a real use has created the key: %v", err)
	}
}

// A real Vault signs the authority and keeps the seal key; its tokens are so short that they are renewed, and
// end, meanwhile; and when it is gone, issuance goes on.
func TestVaultUpstreamAndTransit(t *testing.T) {
	v := startVault(t)
	root := v.pki()
	role, secret := v.appRole()
	login := func(indent string) string {
		return strings.ReplaceAll(fmt.Sprintf(
			"\naddress: https://%s\nca_file: %s\napprole: {role_id: %s, secret_id_file: %s}",
			v.address, v.caFile, role, secret), "\n", "\n"+indent)
	}
	w := harness.NewWorld(t, 1, "ca:\n  ttl: 10h\n  upstream:\n    vault:\n      pki: pki"+login("      ")+
		"\nseal:\n  key: transit:transit/countersign\n  vault:"+login("    ")+"\n")
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	a := w.Agent()
	svid := harness.X509Of(t, w.Ctx, a)
	if err := harness.VerifyUnder(t, svid, root); err != nil {
		t.Fatalf("the SVID does not verify under Vault's root: %v", err)
	}
	if roots := w.BundleRoots(); len(roots) != 1 || !roots[0].Equal(root) {
		t.Fatalf("the bundle is not Vault's root: %d certificates", len(roots))
	}
	if up := w.X509Authorities()["active"].Upstream; up != "vault:"+v.address+"/pki" {
		t.Errorf("the authority is under %q", up)
	}
	// The keyring is opened by Vault alone.
	m := w.Members[0]
	if _, err := os.Stat(filepath.Join(m.Dir, "data", "kek")); err == nil {
		t.Error("there is a seal key on the disk")
	}
	m.Kill()
	if err := w.RestartMember(w.Ctx, m); err != nil {
		t.Fatal(err)
	}

	v.proc.Kill()
	w.Degraded("fetching the upstream CA's roots has been failing since")
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/new")...)
	s := w.Watch(a)
	w.Until(s, "issuance without Vault", func(ids []string) bool { return len(ids) == 2 })
	// Without Vault the keyring stays shut: the member says so.
	m.Kill()
	if err := w.LaunchMember(m); err != nil {
		t.Fatal(err)
	}
	w.Eventually("the member says that its seal key is out of reach", func() error {
		data, err := os.ReadFile(filepath.Join(m.Dir, "log"))
		if err == nil && !strings.Contains(string(data), "transit") {
			err = fmt.Errorf("its log says nothing of transit")
		}
		return err
	})
}

// A member renews the token in its file, so it restarts after the token's first lifetime. It waits for a sealed Vault.
func TestVaultTokenRenewedAndSealed(t *testing.T) {
	v := startVault(t)
	v.appRole() // for its policy
	const period = 35 * time.Second
	token, file := rand.Text(), filepath.Join(v.dir, "member-token")
	if err := os.WriteFile(file, []byte(token), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{token, "unrenewed"} {
		v.do(http.MethodPost, "auth/token/create",
			map[string]any{"id": id, "policies": []string{"countersign"}, "period": period.String()}, nil)
	}
	w := harness.NewWorld(t, 1, fmt.Sprintf(
		"seal:\n  key: transit:transit/countersign\n  vault: {address: 'https://%s', ca_file: %s, token_file: %s}\n",
		v.address, v.caFile, file))
	w.Eventually("the token that nobody renews expires", func() error {
		err := v.root.Do(w.Ctx, http.MethodPost, "auth/token/lookup", map[string]any{"token": "unrenewed"}, nil)
		if !errors.Is(err, vault.ErrDenied) {
			return fmt.Errorf("its lookup gives %v", err)
		}
		return nil
	})

	m := w.Members[0]
	m.Kill()
	v.do(http.MethodPost, "auth/token/renew", map[string]any{"token": token}, nil) // fails if it has expired too
	v.do(http.MethodPost, "sys/seal", map[string]any{}, nil)
	if err := w.LaunchMember(m); err != nil {
		t.Fatal(err)
	}
	w.Eventually("the member says why it waits", func() error {
		log, err := os.ReadFile(filepath.Join(m.Dir, "log"))
		if err == nil && !strings.Contains(string(log), "Vault is sealed") {
			err = errors.New("its log does not say that Vault is sealed")
		}
		return err
	})
	v.do(http.MethodPost, "sys/unseal", map[string]any{"key": v.unsealKey}, nil)
	if err := w.WaitReady(w.Ctx, m); err != nil {
		t.Fatal(err)
	}
}

// Calls that a policy denies cause no stream of logins, and leave no tokens behind.
func TestVaultPolicyDenies(t *testing.T) {
	v := startVault(t)
	role, secret := v.appRole()
	c, err := vault.New(vault.Config{
		Address: "https://" + v.address, CAFile: v.caFile, AppRole: &vault.AppRole{RoleID: role, SecretIDFile: secret},
	})
	if err != nil {
		t.Fatal(err)
	}
	seen := map[string]bool{}
	live := func() int {
		var accessors struct{ Keys []string }
		v.do("LIST", "auth/token/accessors", nil, &accessors)
		for _, key := range accessors.Keys {
			seen[key] = true
		}
		return len(accessors.Keys)
	}
	before := live()
	for range 30 {
		if err := c.Do(t.Context(), http.MethodGet, "sys/mounts", nil, nil); !errors.Is(err, vault.ErrDenied) {
			t.Fatalf("got %v, want a denial", err)
		}
		if n := live() - before; n != 1 {
			t.Fatalf("the client has %d tokens", n)
		}
	}
	if n := len(seen) - before; n > 2 {
		t.Errorf("30 denials used %d tokens", n)
	}
	if err := c.Close(); err != nil || live() != before {
		t.Errorf("closing: %v; %d tokens are left", err, live()-before)
	}
}
