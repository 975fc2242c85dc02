package authority

import (
	"context"
	"crypto"
	"crypto/x509"
	"encoding/hex"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/servertest"
)

var (
	renewalSeeds     = flag.Int("renewal-seeds", 3, "how many seeds TestRenewalsOverTheYears tries")
	renewalLifetimes = flag.Int("renewal-lifetimes", 8, "after how many times ca.ttl each of those seeds ends")
)

// TestRenewalsOverTheYears runs a company's CA, a main cluster and a downstream cluster through random absences and
// thefts. It checks two properties:
//   - A cluster can sign an SVID of an hour while its upstream signs an acceptable chain that lasts long enough.
//   - No member signs with a key that it knows to be tainted, or moves below a tainted or banned one.
func TestRenewalsOverTheYears(t *testing.T) {
	const day, longest = 24 * time.Hour, 900 // days, because the company's root lasts 1,000
	for seed := range *renewalSeeds {
		days := []int{1, 365, 1, 2, 7, 30}[seed%6]
		t.Run(fmt.Sprintf("seed=%d,days=%d", seed, days), func(t *testing.T) {
			y := newYears(t, uint64(seed), time.Duration(days)*day)
			end := y.main.Now.Add(time.Duration(min(*renewalLifetimes*days, longest)) * day)
			for y.main.Now.Before(end) {
				// The leaders sleep meanwhile, so no jump may use up an authority that could have been renewed.
				y.pass(10*time.Minute + max(0, min(y.main.left(), y.site.left())/4))
				y.disturb()
				y.settle()
				y.checkIssuance()
			}
		})
	}
}

// yearsCluster is the leader of three members, with one agent.
type yearsCluster struct {
	*rotor
	name    string
	loop    *upstreamLoop
	agent   identity.Agent
	session *push.Session   // nil: the agent is away
	signer  string          // the authority that signed at the last check
	stolen  map[string]bool // the IDs of the keys above it of which the cluster has been told
}

// years is also the downstream cluster's upstream.
type years struct {
	Upstream   // Follow is not called
	t          *testing.T
	random     *rand.Rand
	company    *servertest.Upstream
	main, site *yearsCluster
	linked     bool
	sent       *identity.Bundle // to the downstream cluster

	// The company's files that are not in use. After a theft, these are the stolen ones at first.
	otherRoot *x509.Certificate
	otherKey  crypto.Signer
}

const yearsSite = "spiffe://example.org/below"

func newYears(t *testing.T, seed uint64, ttl time.Duration) *years {
	y := &years{t: t, random: rand.New(rand.NewPCG(seed, 0)), company: servertest.NewUpstream(t)}
	y.main, y.site = newYearsCluster(t, "main", y.company, ttl), newYearsCluster(t, "downstream", y, ttl)
	y.company.Now, y.company.TTL = y.main.Self.Now, ttl
	y.main.below()
	y.toggleLink()
	y.pass(0)
	y.settle()

	y.main.Crowd(nil)
	y.site.Crowd(nil)
	return y
}

func newYearsCluster(t *testing.T, name string, up Upstream, ttl time.Duration) *yearsCluster {
	c := &yearsCluster{rotor: &rotor{Member: servertest.NewMember(t)}, name: name, stolen: map[string]bool{}}
	c.Now = c.Now.Truncate(time.Second) // certificates have whole seconds, and a seed must give the same run
	c.build(func(cfg *Config) {
		var err error
		cfg.CA, err = ca.New(ca.Config{TrustDomain: cfg.TrustDomain, MemberName: cfg.MemberID, Now: cfg.Now})
		c.State.Must(err)
		cfg.Upstream, cfg.Compromised, cfg.Rotating = up, new(distrust.List), Rotating{Enabled: true}
		cfg.Keys.AuthorityTTL = ttl
	})
	c.withHolders()
	c.loop, c.agent = c.srv.newUpstreamLoop(), c.Node("a")
	return c
}

func (y *years) String() string { return "countersign:main" }

func (y *years) Sign(_ context.Context, req *x509.CertificateRequest,
	ttl time.Duration) (cert []byte, chain, roots [][]byte, err error) {
	if !y.linked {
		return nil, nil, nil, identity.ErrUnavailable
	}
	cert, chain, err = y.main.srv.cfg.CA.SignDownstream(spiffeid.RequireFromString(yearsSite), req.PublicKey, ttl)
	return cert, chain, y.main.State.Bundle().X509, err
}

func (y *years) pass(d time.Duration) {
	y.main.Now = y.main.Now.Add(d)
	y.site.Now = y.main.Now
}

func (y *years) toggleLink() {
	y.linked, y.sent = !y.linked, nil
	if y.linked {
		y.main.State.Must(y.main.srv.downstreams.open(yearsSite))
	} else {
		y.main.srv.downstreams.close(yearsSite)
	}
}

func (y *years) hasStolenFiles() bool {
	return y.main.stolen[hex.EncodeToString(y.company.Root.SubjectKeyId)]
}

func (y *years) companySigns() bool { return y.company.Down == nil && !y.hasStolenFiles() }

// disturb begins and ends faults. An absence often outlasts an authority, and an outage of an upstream sometimes does.
func (y *years) disturb() {
	happens := func(what string, oneIn int) bool {
		hit := y.random.IntN(oneIn) == 0
		if hit {
			y.t.Log(y.main.Now.UTC(), what)
		}
		return hit
	}
	outage := map[bool]int{false: 50, true: 6}

	for _, c := range []*yearsCluster{y.main, y.site} {
		if happens(c.name+": a member leaves or returns", 20) {
			c.toggleMember()
		}
		if happens(c.name+": the agent leaves or returns", 20) {
			c.toggleAgent()
		}
		if happens(c.name+": another member leads", 80) {
			c.anotherLeads()
			c.srv.upstream.setBundle(nil)
			c.loop, y.sent = c.srv.newUpstreamLoop(), nil
		}
	}
	if happens("the link fails or recovers", outage[!y.linked]) {
		y.toggleLink()
	}
	if happens("the bundle changes, as with a new JWT key", 10) {
		y.main.State.Must(y.main.State.RaiseSequence(y.t.Context(), y.main.State.Bundle().Sequence+1))
	}
	if down := y.company.Down != nil; happens("the company's CA fails or recovers", outage[down]) {
		y.company.Down = map[bool]error{false: identity.ErrUnavailable}[down]
	}
	if y.otherRoot != nil && happens("the stolen files appear or disappear", outage[y.hasStolenFiles()]) {
		y.company.Root, y.otherRoot = y.otherRoot, y.company.Root
		y.company.Key, y.otherKey = y.otherKey, y.company.Key
	}
	if y.companySigns() && y.main.left() > time.Hour && happens("the main cluster's key is stolen", 40) {
		y.steal(happens("the root is stolen too", 2))
	}
}

func (y *years) steal(root bool) {
	if root {
		y.otherRoot, y.otherKey = y.company.Root, y.company.Key
		y.main.stolen[hex.EncodeToString(y.otherRoot.SubjectKeyId)] = true
		y.company.Rotate(y.t)
	}
	ctx, trust := y.main.operator()
	req := &adminv1.RotateRequest{Kind: "x509", Compromised: y.main.Active(x509Kind).ID}
	y.main.State.Must(servertest.ErrOf(trust.Rotate(ctx, req)))
}

func (c *yearsCluster) toggleMember() {
	if c.Others["m3"] == nil {
		c.Crowd(nil)
		return
	}
	c.Crowd(nil, "m3")
	delete(c.Others, "m3")
}

func (c *yearsCluster) toggleAgent() {
	if c.session == nil {
		c.session = c.connect(c.agent)
		return
	}
	c.push.RemoveSession(c.session)
	c.session = nil
}

// settle lets both leaders work until they have been idle for longer than an emergency waits.
func (y *years) settle() {
	if y.company.Down == nil {
		y.main.loop.receiveAccepted(&identity.Above{Foreign: identity.Foreign{X509: [][]byte{y.company.Root.Raw}}}, nil)
	}

	revisions := func() uint64 { return y.main.State.Revision() + y.site.State.Revision() }
	for idle, rounds := 0, 0; idle < 2; rounds++ {
		if rounds == 50 {
			y.t.Fatalf("the leaders keep writing, want them to rest: %s and %s", y.main.ids(), y.site.ids())
		}
		before := revisions()
		y.main.work()
		y.exchange()
		y.site.work()
		y.pass(urgentAckDeadline)

		idle++
		if revisions() != before {
			idle = 0
		}
	}
}

// exchange stands for the stream between the clusters.
func (y *years) exchange() {
	if !y.linked {
		return
	}
	main, report := y.main.srv, y.site.loop.report()
	main.downstreams.setReport(yearsSite,
		clusterBelow{at: y.main.Now, sequence: report.Acked, reportsUse: true, uses: report.Uses})

	b := y.main.State.Bundle()
	if b == y.sent {
		return
	}
	y.sent = b
	y.site.loop.receiveAccepted(&identity.Above{
		Foreign:  identity.Foreign{X509: b.X509, RoutineKeys: main.bans().RoutineKeys()},
		Sequence: b.Sequence, Ending: b.Ending, Compromised: main.cfg.Compromised.Learn(y.main.State.Authorities()),
	}, nil)
	for _, a := range y.main.State.Authorities() {
		y.site.stolen[a.ID] = !a.TaintedAt.IsZero()
	}
}

// work runs each of the leader's loops once. Their steps may fail during an outage.
func (c *yearsCluster) work() {
	ctx := c.T.Context()
	if c.session != nil {
		c.says(c.session)
	}
	c.srv.leadRotation(ctx, x509Kind)
	c.checkSigner()
	c.loop.step(ctx)
	c.checkSigner()

	c.State.Must(c.srv.recordLeftRoots(ctx))
	if c.State.SweepDue(c.Now) {
		c.State.Must(c.State.Sweep(ctx, c.Now))
	}
}

// checkSigner lets an authority below a stolen key go on signing, because its replacement needs the upstream.
func (c *yearsCluster) checkSigner() {
	c.srv.LoadAuthorities()
	a, ok := c.srv.findAuthority(x509Kind, c.srv.cfg.CA.Signs(x509Kind), "")
	if !ok {
		return
	}
	if !a.TaintedAt.IsZero() || (a.ID != c.signer && c.stolen[signerOf(a)]) {
		c.T.Fatalf("the %s cluster signs with %s, want no tainted or banned key: %s", c.name, a.ID, c.ids())
	}
	c.signer = a.ID
}

func (c *yearsCluster) left() time.Duration { return c.Active(x509Kind).NotAfter.Sub(c.Now) }

func (y *years) checkIssuance() {
	if y.companySigns() {
		y.main.wantSVID()
	}
	if y.linked && y.main.left() > time.Hour {
		y.site.wantSVID()
	}
}

func (c *yearsCluster) wantSVID() {
	key, _ := servertest.NewKey(c.T)
	prepared, err := c.srv.cfg.CA.PrepareX509(identity.Issuance{
		ID: spiffeid.RequireFromPath(c.TD, "/web"), PublicKey: key.Public(), TTL: time.Hour,
	})
	c.State.Must(err)
	svid, err := prepared.Issue()
	c.State.Must(err)
	chain, err := x509.ParseCertificates(slices.Concat(svid.Chain...))
	c.State.Must(err)

	for _, cert := range chain {
		life, stolen := cert.NotAfter.Sub(c.Now), c.stolen[hex.EncodeToString(cert.AuthorityKeyId)]
		if life < time.Hour-time.Second || stolen {
			c.T.Fatalf("at %v, the %s cluster's SVID lasts %v and has a stolen key = %t, want an hour and none: %s %+v",
				c.Now.UTC(), c.name, life, stolen, c.ids(), c.State.Rotations())
		}
	}
}
