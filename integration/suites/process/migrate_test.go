//go:build integration

package process

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"countersign.io/countersign/api"
	"countersign.io/countersign/ca/upstream"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/spiretest"
)

// TestSPIREKeysOnlyForWorkloads starts a migration from a stand-in. Workloads and partners then trust SPIRE's keys, and
// nothing that is part of the cluster does, in either direction.
func TestSPIREKeysOnlyForWorkloads(t *testing.T) {
	t.Parallel()
	dir, public, vault := t.TempDir(), harness.FreeAddress(t), harness.FreeAddress(t)
	file := func(name string) string { return filepath.Join(dir, name) }
	harness.WebPKI(t, dir)
	w := harness.NewWorld(t, 1, fmt.Sprintf("public: {listen: %q, url: %q, tls: {cert_file: %q, key_file: %q}}\n"+
		"vault_api: {listen: %[5]q, cert_file: %[3]q, key_file: %[4]q}\n",
		public, "https://"+public, file("web.pem"), file("web.key"), vault))
	td, member := spiffeid.RequireTrustDomainFromString(harness.TrustDomain), w.Members[0]
	agent, spire := w.Agent(), spiretest.New(t, harness.TrustDomain)
	theirs, selectors := spire.Active(), w.OnlyAgent()
	agentPath := strings.TrimPrefix(selectors[3], "agent:id:"+td.IDString())
	spire.MintInto(file("minted"), identity.MigrationPath)
	w.Eventually("the start", func() error {
		_, err := w.Admin(w.Ctx, "migrate", "spire", "start", "--address", spire.Address,
			"--spire-svid", file("minted"))
		return err
	})
	w.AdminEntry(agent, td.IDString()+"/admin", "security")
	w.CreateEntry(append(selectors, "--id", td.IDString()+"/spire/agent/x")...) // refused, without harm to the other ID
	w.CreateEntry("-s", "unix:uid:4711", "-s", selectors[3], "--id", td.IDString()+"/below", "--downstream")

	// Workloads, partners and consumers of OIDC trust SPIRE.
	trusts := func() error {
		x, err := workloadapi.FetchX509Bundles(w.Ctx, workloadapi.WithAddr(agent.Endpoint()))
		if err != nil {
			return err
		}
		if b, _ := x.Get(td); !b.HasX509Authority(theirs.Root) {
			return errors.New("the bundle lacks SPIRE's root")
		}
		_, err = workloadapi.ValidateJWTSVID(w.Ctx, theirs.Token("/web", "a"), "a",
			workloadapi.WithAddr(agent.Endpoint()))
		return err
	}
	w.Eventually("workloads trust SPIRE", trusts)
	request := func(cert *tls.Certificate, method, url, body string) (int, string) {
		t.Helper()
		conf := &tls.Config{RootCAs: harness.PoolOf(t, file("ca.pem"))}
		if cert != nil {
			conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil }
		}
		req, _ := http.NewRequestWithContext(w.Ctx, method, url, strings.NewReader(body))
		resp, err := (&http.Transport{TLSClientConfig: conf, DisableKeepAlives: true}).RoundTrip(req)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		text, _ := io.ReadAll(resp.Body)
		return resp.StatusCode, string(text)
	}
	var invite struct{ URL string }
	harness.ParseJSON(t, w.MustAdmin("federation", "invite", "-o", "json"), &invite)
	_, doc := request(nil, "GET", invite.URL, "")
	if b, err := spiffebundle.Parse(td, []byte(doc)); err != nil || !b.HasX509Authority(theirs.Root) ||
		!b.HasJWTAuthority(theirs.KeyID) {
		t.Errorf("partners get %s: %v", doc, err)
	}
	if _, keys := request(nil, "GET", "https://"+public+"/keys", ""); !strings.Contains(keys, theirs.KeyID) {
		t.Errorf("OIDC consumers get %s", keys)
	}

	// The member ends every handshake with one of SPIRE's SVIDs. With one of ours, the same call gets an answer.
	asAdmin := func(address string, args ...string) harness.Result {
		return w.Countersign(nil, append([]string{"entry", "list", "--member", address}, args...)...)
	}
	w.Eventually("our admin is served", func() error {
		w.MustAdmin("x509", "mint", "--id", td.IDString()+"/admin", "--write", file("ours"))
		if r := asAdmin(member.Address, "--svid", file("ours")); r.Code != 0 {
			return errors.New(r.Errs)
		}
		return nil
	})
	ours, err := tls.LoadX509KeyPair(file("ours/svid.pem"), file("ours/key.pem"))
	if err != nil {
		t.Fatal(err)
	}
	for path, call := range map[string][2]string{
		agentPath:                            {"h2", "/countersign.node.v1.Node/Renew"},
		"/below":                             {"h2", "/countersign.downstream.v1.Downstream/Sign"},
		"/countersign/member/" + member.Name: {"h2", "/countersign.member.v1.Member/Keyring"},
		"/admin":                             {api.ALPNAdmin, "/countersign.admin.v1.Admin/ListEntries"},
	} {
		for cert, answered := range map[*tls.Certificate]bool{&ours: true, theirs.SVID(path): false} {
			if err := callWith(w, cert, call[0], call[1]); (status.Code(err) != codes.Unavailable) != answered {
				t.Errorf("%s, ours %t: %v", call[1], answered, err)
			}
		}
	}
	spire.MintInto(file("theirs"), "/admin")
	if r := asAdmin(member.Address, "--svid", file("theirs")); !strings.Contains(r.Errs, "If it came from SPIRE") {
		t.Errorf("the command with an SVID from SPIRE: %+v", r)
	}
	audience, login := "vault."+harness.TrustDomain, "https://"+vault+"/v1/auth/"
	for _, c := range []struct {
		cert  *tls.Certificate
		token string
		ok    bool
	}{
		{&ours, strings.TrimSpace(w.MustAdmin("jwt", "mint", "--id", harness.ClientID, "--audience", audience)), true},
		{theirs.SVID("/admin"), theirs.Token("/clients/one", audience), false},
	} {
		byCert, _ := request(c.cert, "POST", login+"cert/login", "")
		byToken, _ := request(nil, "POST", login+"jwt/login", fmt.Sprintf(`{"jwt":%q}`, c.token))
		if (byCert == http.StatusOK) != c.ok || (byToken == http.StatusOK) != c.ok {
			t.Errorf("Vault logins, ours %t: %d and %d", c.ok, byCert, byToken)
		}
	}

	// No client takes a server under SPIRE's root for a member, although most of them have that root.
	impostor, accepted := serveAs(t, theirs.SVID("/countersign/member/"+member.Name))
	if !strings.Contains(harness.TextOf(t, file("ours/bundle.pem")), harness.TextOf(t, file("minted/bundle.pem"))) {
		t.Error("a minted SVID's bundle lacks SPIRE's root")
	}
	harness.WriteFile(t, file("roots.pem"), []byte(w.MustAdmin("bundle", "show", "--format", "pem")))
	token, err := w.Iss.Pod("shop", "web", "node-1")
	if err != nil {
		t.Fatal(err)
	}
	direct := func(args ...string) string {
		out, _ := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), append([]string{
			"fetch", "x509", "--direct", "--server", impostor, "--token-path", token,
		}, args...)...).CombinedOutput()
		return string(out)
	}
	above, err := upstream.NewCountersign(
		upstream.CountersignConfig{TrustDomain: td, Servers: []string{impostor}, Socket: agent.Socket})
	if err != nil {
		t.Fatal(err)
	}
	pin := (&harness.Rotation{World: w}).Pin()
	for client, connect := range map[string]func() string{
		"an admin with files":            func() string { return asAdmin(impostor, "--svid", file("ours")).Errs },
		"an admin with the Workload API": func() string { return asAdmin(impostor, "--socket", agent.Endpoint()).Errs },
		"an agent with the bundle":       func() string { return direct("--bundle-file", file("roots.pem")) },
		"an agent with the pin":          func() string { return direct("--ca-pin", pin) },
		"a cluster below": func() string {
			_, _, _, err := above.Sign(w.Ctx, &x509.CertificateRequest{PublicKey: theirs.Root.PublicKey}, time.Hour)
			return fmt.Sprint(err)
		},
	} {
		w.Eventually(client+" refuses the impostor", func() error { // on a slow machine it may time out first
			said := connect()
			if strings.Contains(said, "unknown authority") || strings.Contains(said, "matches the CA pin") {
				return nil
			}
			return errors.New(said)
		})
	}
	if n := accepted.Load(); n > 0 {
		t.Errorf("%d clients accepted the impostor", n)
	}

	// Our root gives no power over SPIRE, and our rotation waits for it.
	if _, err := w.Admin(w.Ctx, "x509", "mint", "--id", td.IDString()+"/spire/server", "--print-key"); err == nil ||
		!strings.Contains(err.Error(), "SPIRE trusts this cluster") {
		t.Errorf("minting the ID of SPIRE's server: %v", err)
	}
	if svids, err := workloadapi.FetchX509SVIDs(w.Ctx, workloadapi.WithAddr(agent.Endpoint())); err != nil ||
		len(svids) != 1 || svids[0].ID.Path() != "/admin" {
		t.Errorf("the workload's SVIDs: %v, %v", svids, err)
	}
	w.MustAdmin("bundle", "rotate", "--kind", "jwt")
	(&harness.Rotation{World: w}).Reaches("jwt", "the rotation waits for SPIRE", waitsForSPIRE)

	// An agent that restarts without a member still has SPIRE's keys.
	agent.Stop()
	member.Stop()
	if err := w.LaunchAgent(agent); err != nil {
		t.Fatal(err)
	}
	w.Eventually("workloads trust SPIRE after the restart", trusts)
}

func waitsForSPIRE(s harness.RotationStatus) bool {
	for _, waiter := range s.Gate.Waiting {
		if waiter.Name == "spire" {
			return s.Phase == "activate"
		}
	}
	return false
}

// callWith calls a method of the first member with an empty request.
func callWith(w *harness.World, cert *tls.Certificate, protocol, method string) error {
	dialer := tls.Dialer{Config: &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{protocol},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil },
	}}
	conn, err := grpc.NewClient("passthrough:///"+w.Members[0].Address,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return dialer.DialContext(ctx, "tcp", address)
		}))
	if err != nil {
		w.T.Fatal(err)
	}
	defer conn.Close()
	return conn.Invoke(w.Ctx, method, &emptypb.Empty{}, &emptypb.Empty{})
}

// serveAs accepts TLS with the certificate, and counts the handshakes that clients complete.
func serveAs(t *testing.T, cert *tls.Certificate) (address string, accepted *atomic.Int32) {
	l, err := tls.Listen("tcp", "127.0.0.1:0",
		&tls.Config{Certificates: []tls.Certificate{*cert}, NextProtos: []string{api.ALPNAdmin, "h2"}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	accepted = new(atomic.Int32)
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			if c.(*tls.Conn).Handshake() == nil {
				accepted.Add(1)
			}
			c.Close()
		}
	}()
	return l.Addr().String(), accepted
}
