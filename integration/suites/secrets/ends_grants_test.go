//go:build integration

package secrets

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/issuer"
	"countersign.io/countersign/secrets/dblogin"
)

// This file grants the things that TestAccessEndsAsDocumented takes away.

// The columns of the table.
const (
	servedSVID     = "SVID from the agent"
	copiedSVID     = "copy of the SVID"
	ownConnection  = "open connection"
	copyConnection = "open connection of a copy"
	secretFile     = "secret file"
	vaultToken     = "Vault token"
	dbSession      = "database session"
)

var grants = []string{servedSVID, copiedSVID, ownConnection, copyConnection, secretFile, vaultToken, dbSession}

// tableWorld is a trust domain with PostgreSQL, the port for Vault's clients, a federated partner, and the service
// "echo" behind a proxy.
type tableWorld struct {
	*harness.AccessWorld
	partner   *harness.AccessWorld
	db        *harness.SQLServer
	echo      *harness.ProxyProcess
	vaultAddr string
	webRoots  *x509.CertPool
}

func newTableWorld(t *testing.T) *tableWorld {
	public := func() string {
		address := harness.FreeAddress(t)
		return fmt.Sprintf("public: {listen: %q, url: %q}\noidc: {off: true}\n", address, "https://"+address)
	}
	w, dir := &tableWorld{vaultAddr: harness.FreeAddress(t), webRoots: x509.NewCertPool()}, t.TempDir()
	harness.WebPKI(t, dir)
	w.AccessWorld = harness.NewAccessWorld(t, 1, public()+fmt.Sprintf(
		"vault_api: {listen: %q, cert_file: %[2]s/web.pem, key_file: %[2]s/web.key}\n", w.vaultAddr, dir))
	roots, err := os.ReadFile(filepath.Join(dir, "ca.pem"))
	w.Must(err)
	w.webRoots.AppendCertsFromPEM(roots)

	w.partner = harness.NewAccessWorld(t, 1, public(), func(c *cluster.Cluster) { c.TrustDomain = "partner.test" })
	answer := w.partner.MustAdmin("federation", "accept", w.MustAdmin("federation", "invite"))
	w.MustAdmin("federation", "accept", "--no-token", answer)
	w.CreateEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:echo", "--id", w.IDOf("echo"),
		"--federates-with", w.partner.TrustDomain)
	w.echo = w.ProxyOf("echo", "--inbound", w.EchoProgram())

	w.db = harness.NewSQLServer(&harness.DBWorld{World: w.World}, dblogin.PostgreSQL)
	w.db.Empower()
	w.MustAdmin(w.db.Add("shop")...)
	return w
}

// tableRow has workloads, rules, policies and a secret of its own, so that rows do not affect each other.
type tableRow struct {
	*tableWorld
	withdrawal
	name, title string
	cells       map[string]string // by column

	// Where its workloads run. A row's prepare may change these.
	home         *harness.World
	Node         *cluster.Agent
	issuer       *issuer.Issuer
	kube, node   string
	provider     string // of its workloads, which then have sidecars; empty: they are pods
	podToken     func(account string) string
	loginByToken bool // the database login comes from the port for Vault's clients, and not from the agent

	agentID, intention string
	deletePods         []func()
	holders            []*holder // the long-lived one, and perhaps a short-lived one
}

// holder is a workload with everything that it was granted.
type holder struct {
	id, entry, lease string
	vault            func(method, path, body string, answer any) error
	probes           map[string]func() error // by column
}

func (w *tableWorld) newRow(name, title string, way withdrawal) *tableRow {
	r := &tableRow{
		tableWorld: w, withdrawal: way, name: name, title: title, cells: map[string]string{},
		home: w.World, Node: w.Node, issuer: w.Iss, kube: "test", node: "node-1",
	}
	r.podToken = func(account string) string {
		token, err := r.issuer.Token("shop", account, r.node)
		r.Must(err)
		return token
	}
	return r
}

func (r *tableRow) pattern() string { return "spiffe://" + r.home.TrustDomain + "/" + r.name + "/*" }

func (r *tableRow) secret() string { return r.name + "/key" }

// ownAgent moves the row to a node of its own.
func (r *tableRow) ownAgent() {
	r.node = r.name
	r.startAgent()
	var list struct{ Agents []map[string]any }
	harness.ParseJSON(r.T, r.MustAdmin("agent", "list", "-o", "json"), &list)
	for _, a := range list.Agents {
		if a["kube_node"] == r.node {
			r.agentID = fmt.Sprint(a["id"])
		}
	}
}

func (r *tableRow) startAgent() {
	var err error
	r.Node, err = r.StartAgent(r.Ctx, r.kube+"/"+r.node, "--insecure-dev-pods", r.issuer.Tokens)
	r.Must(err)
}

const providerIssuer = "https://ci.test"

// startSidecar returns the socket of a job whose token has this subject, and outlasts the test.
func (r *tableRow) startSidecar(subject string) string {
	token, err := r.issuer.Sign(map[string]any{
		"iss": providerIssuer, "aud": "countersign", "sub": subject, "exp": time.Now().Add(time.Hour).Unix(),
	})
	r.Must(err)
	file, socket := filepath.Join(r.Dir, subject+".jwt"), filepath.Join(r.Dir, subject+"-job", "agent.sock")
	harness.WriteFile(r.T, file, []byte(token))
	var bundle struct {
		Pin string `json:"ca_pin"`
	}
	harness.ParseJSON(r.T, r.MustAdmin("bundle", "show", "-o", "json"), &bundle)
	r.Launch("sidecar", nil, filepath.Join(harness.Bin, "countersign-agent"), "sidecar", "--servers",
		r.Members[0].Address, "--trust-domain", r.TrustDomain, "--ca-pin", bundle.Pin, "--token-path", file,
		"--socket", socket, "--health", "127.0.0.1:0")
	return socket
}

func (r *tableRow) grant() {
	if r.prepare != nil {
		r.prepare(r)
	}
	var rule struct{ ID string }
	allow := []string{"intention", "create", "-o", "json", "--from", r.pattern(), "--to", r.IDOf("echo"), "--allow"}
	harness.ParseJSON(r.T, r.MustAdmin(allow...), &rule)
	r.intention = rule.ID
	if r.home == r.World {
		value := filepath.Join(r.Dir, "value")
		harness.WriteFile(r.T, value, []byte("s3cret"))
		r.MustAdmin("secret", "put", r.secret(), "--file", value)
		for _, name := range []string{r.secret(), "database/shop"} {
			r.MustAdmin("secret", "policy", "set", name, "--id", r.pattern(), "--can", "read")
		}
	}
	long := r.newHolder("1h")
	for column, word := range r.cells {
		if (long.probes[column] == nil) != (word == notGiven) {
			r.T.Fatalf("%s: %s: the cell is %q", r.title, column, word)
		}
	}
	if r.holders = []*holder{long}; slices.Contains(slices.Collect(maps.Values(r.cells)), atExpiry) {
		r.holders = append(r.holders, r.newHolder("15s"))
	}
}

// newHolder starts a workload whose SVID has the given lifetime. Each thing that it is granted has been seen to work.
// A step that needs the SVID fetches it again at each attempt, because a short one may have expired meanwhile.
func (r *tableRow) newHolder(life string) *holder {
	account := r.name + "-" + life
	h := &holder{id: strings.TrimSuffix(r.pattern(), "*") + life, probes: map[string]func() error{}}
	selectors := "k8s:cluster:" + r.kube + ",k8s:ns:shop,k8s:sa:" + account
	if r.provider != "" {
		selectors = "idp:name:" + r.provider + ",idp:claim:sub:" + account
	}
	entry := []string{"-s", selectors, "--id", h.id, "--x509-ttl", life}
	flags := []string{"--outbound", "127.0.0.1:0=" + r.echo.Address + "," + r.IDOf("echo"), "--same-user"}
	if r.home == r.World {
		flags = append(flags, "--secret-file", r.secret()+"=KEY", "--secret", "database/shop=LOGIN")
		// By default exec ends when the login is revoked, and its connections would last only for the drain.
		flags = append(flags, "--on-change", "none")
	} else {
		entry = append(entry, "--federates-with", r.TrustDomain)
	}
	h.entry = r.home.CreateEntry(entry...)
	pod, dir := filepath.Join(r.issuer.Tokens, account), filepath.Join(r.Dir, "svid-"+account)
	harness.WriteFile(r.T, pod, []byte(r.podToken(account)))
	env := []string{"SPIFFE_ENDPOINT_SOCKET=" + r.Node.Endpoint(), "COUNTERSIGN_DEV_POD=" + pod}
	if r.provider != "" {
		env[0] = "SPIFFE_ENDPOINT_SOCKET=unix://" + r.startSidecar(account)
	}

	h.probes[servedSVID] = func() error {
		cmd := exec.CommandContext(r.Ctx, filepath.Join(harness.Bin, "countersign-agent"),
			"fetch", "x509", "--write", dir)
		cmd.Env = env
		if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), h.id) {
			return fmt.Errorf("fetch says %s (%v)", out, err)
		}
		return nil
	}
	withSVID := func(what string, use func(tls.Certificate) error) {
		r.Eventually(what, func() error {
			if err := h.probes[servedSVID](); err != nil {
				return err
			}
			svid, err := tls.LoadX509KeyPair(filepath.Join(dir, "svid.pem"), filepath.Join(dir, "key.pem"))
			r.Must(err)
			return use(svid)
		})
	}
	withSVID("a copy gets through", func(svid tls.Certificate) error { return r.grantCopy(h, svid) })

	program := r.ExecAs("echo", `printf '%s\n' "$COUNTERSIGN_OUTBOUND_1|$KEY|$LOGIN"; read line`, flags...)
	program.Env = append(program.Env, env...)
	program.Piped()
	r.T.Cleanup(func() { _ = program.In.(io.Closer).Close(); _, _ = program.Process.Kill(), program.Wait() })
	var said []string
	for len(said) < 3 || !strings.HasPrefix(said[0], "127.") { // exec's own messages are in between
		said = strings.SplitN(program.Says(""), "|", 3)
	}
	open := r.Hold(&harness.ProxyProcess{Address: said[0]})
	h.probes[ownConnection] = func() error { return harness.EchoOn(open) }
	if r.home != r.World {
		return h
	}
	h.probes[secretFile] = func() error { _, err := os.ReadFile(said[1]); return err }
	r.Eventually("the file is there", h.probes[secretFile])

	var login harness.DBLogin
	harness.ParseJSON(r.T, said[2], &login)
	withSVID("a token reads the secret, and a login works", func(svid tls.Certificate) error {
		if err := r.grantToken(h, svid); err != nil {
			return err
		}
		if r.loginByToken {
			var answer struct {
				Lease string `json:"lease_id"`
				Data  harness.DBLogin
			}
			if err := h.vault("GET", "database/creds/shop", "", &answer); err != nil {
				return err
			}
			login, h.lease = answer.Data, answer.Lease
		}
		session, end, err := r.db.Open(login.Username, login.Password, "shop")
		r.T.Cleanup(end)
		h.probes[dbSession] = func() error { _, err := session("SELECT 1"); return err }
		return err
	})
	return h
}

// grantCopy calls the service with an SVID that is never renewed or withdrawn, and without a proxy of its own.
func (r *tableRow) grantCopy(h *holder, svid tls.Certificate) error {
	dial := func() (net.Conn, error) {
		c, err := tls.Dial("tcp", r.echo.Address, &tls.Config{
			InsecureSkipVerify:   true, // only the destination's verdict matters
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &svid, nil },
		})
		if err != nil {
			return nil, err
		}
		if err := harness.EchoOn(c); err != nil {
			c.Close()
			return nil, err
		}
		return c, nil
	}
	open, err := dial()
	if err != nil {
		return err
	}
	r.T.Cleanup(func() { open.Close() })
	h.probes[copyConnection] = func() error { return harness.EchoOn(open) }
	h.probes[copiedSVID] = func() error {
		c, err := dial()
		if err == nil {
			c.Close()
		}
		return err
	}
	return nil
}

// grantToken logs in with the SVID. Later requests show only the token.
func (r *tableRow) grantToken(h *holder, svid tls.Certificate) error {
	conf := &tls.Config{RootCAs: r.webRoots, Certificates: []tls.Certificate{svid}}
	var login vaultAnswer
	h.vault = func(method, path, body string, answer any) error {
		client := &http.Client{
			Transport: &http.Transport{TLSClientConfig: conf, DisableKeepAlives: true}, Timeout: time.Minute,
		}
		req, _ := http.NewRequestWithContext(r.Ctx, method, "https://"+r.vaultAddr+"/v1/"+path, strings.NewReader(body))
		req.Header.Set("X-Vault-Token", login.Auth.Token)
		res, err := client.Do(req)
		if err != nil {
			return err
		}
		defer res.Body.Close()
		if res.StatusCode >= http.StatusMultipleChoices {
			return fmt.Errorf("%s: %s", path, res.Status)
		}
		if answer == nil {
			return nil
		}
		return json.NewDecoder(res.Body).Decode(answer)
	}
	if err := h.vault("POST", "auth/cert/login", "", &login); err != nil {
		return err
	}
	conf = &tls.Config{RootCAs: r.webRoots}
	h.probes[vaultToken] = func() error { return h.vault("GET", "secret/data/"+r.secret(), "", nil) }
	return h.probes[vaultToken]()
}
