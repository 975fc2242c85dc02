package nodecerts

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

const day = 24 * time.Hour

// issue makes a certificate of a year that has so many days left. A name always has the same key, and is a CA's if it
// ends in "ca".
func issue(t *testing.T, name, issuer string, days int) *x509.Certificate {
	keyOf := func(name string) ed25519.PrivateKey {
		seed := sha256.Sum256([]byte(name))
		return ed25519.NewKeyFromSeed(seed[:])
	}
	end := time.Now().Add(time.Duration(days) * day)
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: end.Add(-365 * day), NotAfter: end,
		BasicConstraintsValid: true, IsCA: strings.HasSuffix(name, "ca"),
	}, &x509.Certificate{Subject: pkix.Name{CommonName: issuer}}, keyOf(name).Public(), keyOf(issuer))
	if err != nil {
		t.Fatal(err)
	}
	c, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func showing(chain ...*x509.Certificate) Answer {
	shown := &nodev1.NodeCertificate{}
	for _, c := range chain {
		shown.Chain = append(shown.Chain, c.Raw)
	}
	return Answer{Certificate: shown}
}

func newChecker(roots ...*x509.Certificate) *Checker {
	c := &Checker{MemberID: "m1", Roots: x509.NewCertPool(), Agent: func(string) (*identity.Agent, bool) {
		return &identity.Agent{ID: "a", Selectors: []identity.Selector{"agent:x509-cn:db-1"}}, true
	}}
	for _, root := range roots {
		c.Roots.AddCert(root)
	}
	return c
}

// wantFinding wants one finding that names the agent, or none if severity is empty.
func wantFinding(ctx context.Context, t *testing.T, c *Checker, answer Answer, severity, words string) {
	t.Helper()
	c.Ask = func(context.Context) []Answer { return []Answer{answer} }
	x := checks.Report{Now: time.Now()}
	c.Examine(ctx, &x)
	if severity == "" && len(x.Findings) == 0 {
		return
	}
	if len(x.Findings) != 1 || x.Findings[0].Severity != severity || !strings.Contains(x.Findings[0].What, words) ||
		!strings.Contains(x.Findings[0].What, `"db-1"`) {
		t.Errorf("got the findings %v, want the severity %q and the words %q", x.Findings, severity, words)
	}
}

func TestCertificatesAreJudged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(issue(t, "ca", "ca", 10), issue(t, "ca", "ca", 300), issue(t, "old-ca", "old-ca", 10))
		below := issue(t, "db-1", "sub-ca", 200)
		for _, row := range []struct {
			answer          Answer
			severity, words string
		}{
			{showing(issue(t, "db-1", "ca", 200)), "", ""}, // the root was extended
			{showing(issue(t, "db-1", "ca", 20)), checks.Warning, `"CN=db-1" expires at`},
			{showing(issue(t, "db-1", "ca", -1)), checks.Warning, "is after"},
			{showing(issue(t, "db-1", "ca", 400)), checks.Warning, "is before"},
			{showing(issue(t, "db-1", "old-ca", 200)), checks.Warning, `"CN=old-ca" expires at`},
			{showing(issue(t, "db-1", "new-ca", 200)), checks.Warning, "unknown authority"},
			{showing(issue(t, "db-2", "ca", 200)), checks.Warning, `common name "db-2"`},
			{showing(below, issue(t, "sub-ca", "ca", 100)), "", ""},
			{showing(below, issue(t, "sub-ca", "ca", 20)), checks.Warning, `"CN=sub-ca" expires at`},
			{showing(below), checks.Warning, "unknown authority"},
			{showing(), checks.Warning, "0 certificates"},
			{Answer{Certificate: &nodev1.NodeCertificate{Error: "run: `this`"}}, checks.Warning, `run: "this"`},
			{Answer{}, checks.Notice, "ran out"},
		} {
			wantFinding(t.Context(), t, c, row.answer, row.severity, row.words)
		}
		wantFinding(t.Context(), t, newChecker(), showing(below), checks.Warning, "no x509pop roots")
	})
}

func TestVerifiedChainIsRememberedUntilItExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, answer := newChecker(issue(t, "ca", "ca", 300)), showing(issue(t, "db-1", "ca", 100))
		noTime, cancel := context.WithCancel(t.Context())
		cancel()
		wantFinding(noTime, t, c, answer, checks.Notice, "ran out")
		wantFinding(t.Context(), t, c, answer, "", "")
		wantFinding(noTime, t, c, answer, "", "")
		time.Sleep(99 * day)
		wantFinding(noTime, t, c, answer, checks.Warning, "soon cannot attest")
		time.Sleep(2 * day)
		wantFinding(t.Context(), t, c, answer, checks.Warning, "could not attest")
	})
}
