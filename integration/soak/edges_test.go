package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/ca/federation"
	upstreams "countersign.io/countersign/ca/upstream"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
)

// edgesIn is a world of edges alone, a year ahead.
func edgesIn(t *testing.T) *edges {
	t.Helper()
	w := &world{Cluster: &cluster.Cluster{}, out: io.Discard, limit: 20 * time.Second}
	w.ahead.Store(int64(365 * day))
	e, err := newEdges(t.Context(), w, filepath.Join(t.TempDir(), "edges"), 1)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(e.Close)
	w.edges = e
	return e
}

func (e *edges) read(t *testing.T, name string) []byte {
	t.Helper()
	raw, err := os.ReadFile(e.file(name))
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// The product accepts the simulated external services.
func TestEdges(t *testing.T) {
	e := edgesIn(t)
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(e.read(t, "company.pem")) {
		t.Fatal("no root")
	}
	for _, p := range e.partners {
		c := federation.NewClient(federation.ClientConfig{WebRoots: roots, Now: e.w.now})
		f := identity.Federation{TrustDomain: p.td.Name(), URL: "https://" + p.address + "/bundle", Profile: p.profile}
		if p.profile == identity.ProfileSPIFFE {
			f.EndpointID, f.Bundle = p.id.String(), &identity.FederatedBundle{X509: [][]byte{p.roots[0].Raw}}
		}
		b, err := c.Fetch(t.Context(), f)
		if err != nil || len(b.X509) != 1 || b.Sequence != p.sequence {
			t.Errorf("%s: %v, %v", p.td, b, err)
		}
	}
	disk, err := upstreams.NewDisk(upstreams.DiskConfig{
		CertFile: e.file("chain.pem"), KeyFile: e.file("chain.key"), RootsFile: e.file("roots.pem"), Now: e.w.now,
	})
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := ca.NewX509AuthorityUnder(t.Context(), spiffeid.RequireTrustDomainFromString(trustDomain),
		identity.P256, disk,
		nil, 30*day, e.w.now); err != nil {
		t.Error(err)
	}
}

// The collector gets all of a member's records, including those from a time when it was down or refused the member.
// Missing records are detected.
func TestCollector(t *testing.T) {
	e := edgesIn(t)
	c := e.collector
	m := &machine{Member: &cluster.Member{Name: "ca-1", Dir: t.TempDir()}}
	e.w.machines = []*machine{m}
	dir := filepath.Join(m.Dir, "audit")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(e.read(t, "company.pem"))
	sink, err := audit.Syslog(audit.SyslogConfig{Address: c.address, Member: "ca-1", TLS: &tls.Config{
		RootCAs: roots, Time: e.w.now,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			pair, err := tls.X509KeyPair(e.read(t, "client.pem"), e.read(t, "client.key"))
			return &pair, err
		},
	}})
	if err != nil {
		t.Fatal(err)
	}
	l, err := audit.New(audit.Config{
		Member: "ca-1", Dir: dir, Outputs: []audit.Output{{Name: "syslog", Sink: sink, Mark: "syslog"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- l.Run(ctx) }()
	for l.Ready() != nil && pause(ctx, time.Millisecond) {
	}
	record := func(n int) {
		t.Helper()
		if err := l.Record(t.Context(), audit.Event{
			Action: "test", Outcome: audit.OK, Who: audit.Who{Kind: "self"}, Reason: fmt.Sprint(n),
		}); err != nil {
			t.Fatal(err)
		}
	}
	arrived := func(when string) {
		t.Helper()
		if err := c.complete(t.Context()); err != nil {
			t.Fatalf("%s: %v", when, err)
		}
	}
	record(1)
	arrived("at first")
	c.leave()
	record(2)
	if err := c.come(); err != nil {
		t.Fatal(err)
	}
	arrived("after it was away")
	if err := c.replaceClients(); err != nil {
		t.Fatal(err)
	}
	record(3)
	if err := c.admit(); err != nil {
		t.Fatal(err)
	}
	arrived("after it refused the member")
	stop()
	if err := <-ended; err != nil {
		t.Fatal(err)
	}
	clear(c.have)
	e.w.limit = time.Millisecond
	if err := c.complete(t.Context()); err == nil || !strings.Contains(err.Error(), "such as number 1 of ca-1") {
		t.Errorf("nothing has arrived, and it says %v", err)
	}
}

// A warning counts if it comes before the end, and says what to do.
func TestWarnings(t *testing.T) {
	now := time.Now()
	for name, c := range map[string]struct {
		says   string
		ends   time.Duration
		silent time.Time
		want   warnings
	}{
		"in time":                  {"x ends: renew ca.upstream.disk.cert_file", day, time.Time{}, warnings{inTime: 1}},
		"says not what to do":      {"x ends. Beware", day, time.Time{}, warnings{late: 1}},
		"after the end":            {"x ended: countersign bundle rotate", -day, now, warnings{late: 1}},
		"nobody could have warned": {"x ended: countersign bundle rotate", -day, time.Time{}, warnings{unseen: 1}},
	} {
		e := edgesIn(t)
		m := &machine{Member: &cluster.Member{Name: "ca-1"}}
		e.w.judge(&concern{what: name, says: regexp.MustCompile("x"), hurts: now.Add(c.ends), silent: c.silent},
			[]saying{{m, c.says, true}}, now)
		if e.warnings != c.want {
			t.Errorf("%s: %v, want %v", name, e.warnings, c.want)
		}
	}
}
