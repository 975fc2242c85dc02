//go:build integration

package process

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/internal/harness"
)

// rotationSlots allows three rotation clusters per two cores. Each has nine busy processes and SVIDs that last seconds.
var rotationSlots = make(chan struct{}, (3*runtime.GOMAXPROCS(0)+1)/2)

func newRotation(t *testing.T, yaml string) *harness.Rotation {
	t.Helper()
	rotationSlots <- struct{}{}
	t.Cleanup(func() { <-rotationSlots })
	return harness.NewRotationIn(t, harness.NewWorld(t, 3, yaml))
}

// fileServer is an HTTPS server that knows nothing but files: its certificate and key, and the bundle that its clients'
// certificates must lead to, read anew for each connection. A client with an SVID calls it until stop is called.
func fileServer(r *harness.Rotation) (stop func() (calls int)) {
	r.T.Helper()
	dir := filepath.Join(r.Dir, "files")
	token, err := r.Iss.Pod("shop", "https", "node-1")
	if err != nil {
		r.T.Fatal(err)
	}
	log := harness.NewEventLog()
	if _, err := r.Start("https", []string{"COUNTERSIGN_DEV_POD=" + token}, io.Writer(log),
		filepath.Join(harness.Bin, "countersign-agent"), "watch", "--endpoint", r.Nodes[0].Endpoint(),
		"--write", dir); err != nil {
		r.T.Fatal(err)
	}
	conf := func() (*tls.Config, error) {
		at, err := filepath.EvalSymlinks(filepath.Join(dir, "..data"))
		if err != nil {
			return nil, err
		}
		cert, err := tls.LoadX509KeyPair(filepath.Join(at, "svid.pem"), filepath.Join(at, "key.pem"))
		if err != nil {
			return nil, err
		}
		pem, err := os.ReadFile(filepath.Join(at, "bundle.pem"))
		if err != nil {
			return nil, err
		}
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(pem)
		return &tls.Config{
			Certificates: []tls.Certificate{cert}, ClientCAs: roots, ClientAuth: tls.RequireAndVerifyClientCert,
			SessionTicketsDisabled: true,
		}, nil
	}
	r.Eventually("the files are there", func() error { _, err := conf(); return err })
	srv := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "hello")
	}))
	srv.TLS = &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return conf() }}
	srv.Config.SetKeepAlivesEnabled(false)
	srv.StartTLS()
	source, err := workloadapi.NewX509Source(r.Ctx,
		workloadapi.WithClientOptions(workloadapi.WithAddr(r.Nodes[1].Endpoint())))
	if err != nil {
		r.T.Fatal(err)
	}
	id := spiffeid.RequireFromString("spiffe://" + harness.TrustDomain + "/ns/shop/sa/https")
	client := &http.Client{
		Timeout: 10 * time.Second,
		Transport: &http.Transport{
			DisableKeepAlives: true,
			TLSClientConfig:   tlsconfig.MTLSClientConfig(source, source, tlsconfig.AuthorizeID(id)),
		},
	}
	ctx, cancel := context.WithCancel(r.Ctx)
	var wg sync.WaitGroup
	n := 0
	wg.Go(func() {
		for ; harness.Pause(ctx, 20*time.Millisecond); n++ {
			res, err := client.Get(srv.URL)
			if err == nil {
				_, err = io.Copy(io.Discard, res.Body)
				res.Body.Close()
			}
			if err != nil {
				r.T.Errorf("call %d of the server that reads files: %v", n, err)
				return
			}
		}
	})
	return func() int {
		cancel()
		wg.Wait()
		srv.Close()
		source.Close()
		return n
	}
}

// An SVID is renewed at half its lifetime, so a handshake fails if the machine stalls for the other half. The tests
// that shake hands for longest have longerLives.
const (
	shortLives  = "x509_ttl: 12s\njwt_ttl: 8s\nmax_staleness: 1m\n"
	longerLives = "x509_ttl: 30s\njwt_ttl: 15s\nmax_staleness: 1m\n"
)

// TestRotation replaces both authorities under load: no handshake fails, every token verifies, and afterwards nothing
// of the old ones is left.
func TestRotation(t *testing.T) {
	t.Parallel()
	r := newRotation(t, longerLives)
	stop := r.Tokens()
	stopFiles := fileServer(r)
	before, pin := r.State(), r.Pin()
	for _, kind := range []string{"x509", "jwt"} {
		out := r.MustAdmin("bundle", "rotate", "--kind", kind, "--dry-run")
		if !strings.Contains(out, "nothing was changed") {
			t.Errorf("a dry run says: %s", out)
		}
		if out := r.MustAdmin("bundle", "rotate", "--kind", kind, "--watch"); !strings.Contains(out,
			"Replaced "+kind+" authority "+before.In(kind, "active")[0]+" with ") {
			t.Errorf("the rotation of %s ended with: %s", kind, out)
		}
		r.Shaken()
	}
	exchanged, called := stop(), stopFiles()
	after := r.State()
	for _, kind := range []string{"x509", "jwt"} {
		if active := after.In(kind, "active"); len(active) != 1 || active[0] == before.In(kind, "active")[0] ||
			len(after.In(kind, "revoked")) != 1 {
			t.Errorf("%s authorities: %+v", kind, after.Authorities)
		}
	}
	if len(after.Bundle.X509Authorities) != 1 || after.Bundle.X509Authorities[0] == before.Bundle.X509Authorities[0] {
		t.Errorf("the bundle has %d x509 authorities, the old one perhaps among them",
			len(after.Bundle.X509Authorities))
	}
	// A client with the old pin can verify the new root.
	if err := r.FirstContact(pin); err != nil || r.Pin() == pin {
		t.Errorf("first contact by the old pin: %v", err)
	}
	// Every phase is in the audit log.
	audit := r.MustAdmin("audit", "query", "--action", "rotation.change", "-o", "json")
	for _, phase := range []string{"prepare", "activate", "revoke", "done"} {
		if !strings.Contains(audit, phase) {
			t.Errorf("no record of the phase %s", phase)
		}
	}
	t.Logf("%d tokens exchanged, %d calls of the server that reads files", exchanged, called)
}

// TestRotationLeaderDies: the leader dies, and an agent cannot be reached, in the middle of a rotation. It waits for
// the agent by name, goes on under another leader, and no handshake fails.
func TestRotationLeaderDies(t *testing.T) {
	t.Parallel()
	r := newRotation(t, "x509_ttl: 40s\nmax_staleness: 1m\n")
	away := r.Nodes[1]
	away.Signal(syscall.SIGSTOP)
	r.MustAdmin("bundle", "rotate", "--taint")
	s := r.Reaches("x509", "the rotation waits for the agent that is away", func(s harness.RotationStatus) bool {
		return s.Phase == "activate" && len(s.Gate.Waiting) == 1 &&
			strings.Contains(s.Gate.Waiting[0].Name, "/countersign/agent/")
	})
	leader := r.Leader(r.Ctx)
	if leader == nil {
		t.Fatal("no leader")
	}
	leader.Kill()
	r.Reaches("x509", "it goes on waiting under another leader, for the dead member too",
		func(n harness.RotationStatus) bool {
			return n.Phase == "activate" && n.NewAuthority == s.NewAuthority && len(n.Gate.Waiting) >= 2
		})
	away.Signal(syscall.SIGCONT)
	if err := r.RestartMember(r.Ctx, leader); err != nil {
		t.Fatal(err)
	}
	r.Reaches("x509", "the rotation ends", harness.Phase("done"))
	r.Shaken()
}

// TestRotationAgentStopped: the rotation names a stopped agent and waits for it, until an operator skips it or the
// deadline passes.
func TestRotationAgentStopped(t *testing.T) {
	t.Parallel()
	// The taint replaces the SVIDs, so they can last long enough for handshakes to survive a stall of the machine.
	r := newRotation(t, "x509_ttl: 2m\njwt_ttl: 8s\nmax_staleness: 1m\n")
	extra, err := r.StartAgent(r.Ctx, "test/node-3")
	if err != nil {
		t.Fatal(err)
	}
	extra.Kill()
	r.MustAdmin("bundle", "rotate", "--taint")
	s := r.Reaches("x509", "the rotation waits for the agent", func(s harness.RotationStatus) bool {
		return s.Phase == "activate" && s.Gate.Ready == s.Gate.Total-1 && len(s.Gate.Waiting) == 1 &&
			strings.Contains(s.Gate.Waiting[0].Because, "connected")
	})
	gone := s.Gate.Waiting[0].Name
	printed, err := harness.ParseRotationStatus(r.MustAdmin("bundle", "status", "--kind", "x509", "-o", "json"))
	if err != nil || printed.Phase != s.Phase || printed.NewAuthority != s.NewAuthority ||
		printed.Gate.Total != s.Gate.Total || !strings.Contains(fmt.Sprint(printed.Gate.Waiting), gone) {
		t.Errorf("bundle status prints %+v, %v; want %+v", printed, err, s)
	}
	if out := r.MustAdmin("bundle", "status", "--kind", "x509"); !strings.Contains(out, "agent node-3") ||
		!strings.Contains(out, "connected") {
		t.Errorf("the status does not name it: %s", out)
	}
	if _, err := r.Admin(r.Ctx, "bundle", "rotate"); err == nil || !strings.Contains(err.Error(), "in progress") {
		t.Errorf("a second rotation: %v", err)
	}
	if _, err := r.Admin(r.Ctx, "bundle", "activate"); err == nil || !strings.Contains(err.Error(), "in progress") {
		t.Errorf("by hand beside it: %v", err)
	}
	r.MustAdmin("bundle", "change", "--ignore", "node-3")
	r.Reaches("x509", "it goes on without it", harness.Phase("done"))
	if out := r.MustAdmin("audit", "query", "--action", "rotation.change",
		"-o", "json"); !strings.Contains(out, "without") || !strings.Contains(out, gone) {
		t.Errorf("who was left behind is not on record: %s", out)
	}
	r.Shaken()

	r.MustAdmin("bundle", "rotate", "--kind", "jwt", "--ack-deadline", "7s")
	r.Reaches("jwt", "it goes on at the deadline", harness.Phase("done"))
	r.Shaken()
}

// TestRotationBack undoes a rotation before and after the new authority signs.
func TestRotationBack(t *testing.T) {
	t.Parallel()
	r := newRotation(t, shortLives)
	before := r.State().In("x509", "active")[0]
	if _, err := r.Admin(r.Ctx, "bundle", "rollback"); err == nil {
		t.Error("rolled back what never was")
	}
	// Each rollback must find the rotation in its phase, however late it arrives. A dead agent holds the first rotation
	// before the activation, and a long-lived SVID holds the second before the revocation.
	dead, err := r.StartAgent(r.Ctx, "test/node-3")
	if err != nil {
		t.Fatal(err)
	}
	dead.Kill()
	r.MustAdmin("x509", "mint", "--id", "spiffe://"+harness.TrustDomain+"/long", "--ttl", "1h", "--write",
		filepath.Join(r.Dir, "long"))
	r.MustAdmin("bundle", "rotate")
	held := r.Reaches("x509", "the new authority waits for the agent", func(s harness.RotationStatus) bool {
		return s.Phase == "activate" && len(s.Gate.Waiting) == 1 && s.Gate.Waiting[0].Name != "settling"
	})
	r.MustAdmin("bundle", "rollback")
	if s := r.State(); s.In("x509", "active")[0] != before || len(s.In("x509", "prepared")) != 0 ||
		len(s.Bundle.X509Authorities) != 1 {
		t.Errorf("after rolling back: %+v", s)
	}
	r.MustAdmin("bundle", "rotate", "--ignore", held.Gate.Waiting[0].Name)
	r.Reaches("x509", "the new authority signs", harness.Phase("revoke"))
	r.Shaken()
	out := r.MustAdmin("bundle", "rollback")
	if !strings.Contains(out, before) {
		t.Errorf("rolling back says: %s", out)
	}
	r.Reaches("x509", "the new authority is gone", harness.Phase("done"))
	if s := r.State(); s.In("x509", "active")[0] != before || len(s.Bundle.X509Authorities) != 1 {
		t.Errorf("after rolling back: %+v", s)
	}
	if _, err := r.Admin(r.Ctx, "bundle", "rollback"); err == nil ||
		!strings.Contains(err.Error(), "run:\n  countersign bundle rotate") {
		t.Errorf("rolling back what is over: %v", err)
	}
	r.Shaken()
}

// TestRotationByHand takes each step by itself; none is taken too soon.
func TestRotationByHand(t *testing.T) {
	t.Parallel()
	r := newRotation(t, shortLives)
	old := r.State().In("jwt", "active")[0]
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"bundle", "activate", "--kind", "jwt"}, "no jwt authority is prepared"},
		{[]string{"bundle", "revoke", "--kind", "jwt", old}, "is active"},
		{[]string{"bundle", "taint", "--kind", "jwt", old}, "is active"},
		{[]string{"bundle", "prepare", "--kind", "wit"}, "Use x509 or jwt"},
	} {
		if _, err := r.Admin(r.Ctx, c.args...); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%v: %v; want %q", c.args, err, c.want)
		}
	}
	r.MustAdmin("bundle", "prepare", "--kind", "jwt")
	if _, err := r.Trust().ActivateAuthority(r.Ctx, &adminv1.AuthorityRequest{Kind: "jwt"}); err == nil ||
		!strings.Contains(err.Error(), "settling") {
		t.Errorf("activating at once: %v", err)
	}
	r.Eventually("everyone has it", func() error {
		_, err := r.Admin(r.Ctx, "bundle", "activate", "--kind", "jwt")
		return err
	})
	r.MustAdmin("bundle", "taint", "--kind", "jwt")
	stop := r.Tokens()
	r.Eventually("nothing is under the old one", func() error {
		_, err := r.Admin(r.Ctx, "bundle", "revoke", "--kind", "jwt", old)
		return err
	})
	stop()
	if s := r.State(); len(s.In("jwt", "revoked")) != 1 || len(s.In("jwt", "active")) != 1 {
		t.Errorf("%+v", s.Authorities)
	}

	// The command does not force a gate that an absent agent keeps shut.
	absent, err := r.StartAgent(r.Ctx, "test/node-3")
	if err != nil {
		t.Fatal(err)
	}
	absent.Kill()
	r.MustAdmin("bundle", "prepare", "--kind", "jwt")
	_, err = r.Admin(r.Ctx, "bundle", "activate", "--kind", "jwt")
	if err == nil || !strings.Contains(err.Error(), "--force") {
		t.Errorf("activating without an agent: %v", err)
	}
}

// TestTaintNow: a compromised authority signs no more within seconds, everything that it signed is replaced, though it
// would last an hour, and it is revoked as soon as that is so.
func TestTaintNow(t *testing.T) {
	t.Parallel()
	r := newRotation(t, "") // SVIDs last an hour
	before, pin := r.State(), r.Pin()
	began := time.Now()
	r.MustAdmin("authority", "taint", "--now")
	r.Reaches("x509", "everything is replaced", harness.Phase("done"))
	t.Logf("revoked after %v", time.Since(began))
	after := r.State()
	if len(after.Bundle.X509Authorities) != 1 || after.Bundle.X509Authorities[0] == before.Bundle.X509Authorities[0] {
		t.Errorf("the bundle: %+v", after.Bundle)
	}
	r.Shaken()
	// A compromised key must not vouch for its successor.
	if err := r.FirstContact(pin); err == nil || !strings.Contains(err.Error(), "that CA was retired") {
		t.Errorf("first contact by the pin of the compromised one: %v", err)
	}
	if err := r.FirstContact(r.Pin()); err != nil {
		t.Errorf("first contact by the new pin: %v", err)
	}
	if _, err := r.Admin(r.Ctx, "authority", "taint", "--now", before.In("x509", "active")[0]); err == nil {
		t.Error("tainted what is revoked")
	}
}
