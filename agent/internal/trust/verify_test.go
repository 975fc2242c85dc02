package trust

import (
	"cmp"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
)

const (
	workloadID = "spiffe://example.org/web"
	agentID    = "spiffe://example.org/countersign/agent/join/a"
)

// issuance makes SVIDs for one key, which are valid for an hour from now.
type issuance struct {
	ca      *agenttest.CA
	bundles *Bundles
	key     KeyPair
	now     time.Time
}

func newIssuance() *issuance {
	ca := agenttest.NewCA()
	return &issuance{ca, must(NewBundles(nil, td, ca.Bundle(), nil)), must(NewP256Key()), time.Now()}
}

func (i *issuance) chain(id string, changes ...func(*x509.Certificate)) [][]byte {
	leaf := i.ca.Leaf(id, must(x509.ParsePKIXPublicKey(i.key.Public)), 0, func(c *x509.Certificate) {
		c.NotBefore, c.NotAfter = i.now, i.now.Add(time.Hour)
		for _, change := range changes {
			change(c)
		}
	})
	return [][]byte{leaf, i.ca.Issuer.Raw}
}

// byRoot has the root sign a changed copy of a certificate.
func (i *issuance) byRoot(der []byte, change func(*x509.Certificate)) []byte {
	c := must(x509.ParseCertificate(der))
	change(c)
	return must(x509.CreateCertificate(rand.Reader, c, i.ca.Root, c.PublicKey, i.ca.RootKey))
}

func TestWhichChainIsAnSVID(t *testing.T) {
	type cert = x509.Certificate
	i, other := newIssuance(), newIssuance()
	other.key, other.now = i.key, i.now
	otherKey := *i
	otherKey.key = must(NewP256Key())
	good, bad := i.chain(workloadID), fault.ErrBadResponse
	direct := i.byRoot(good[0], func(*cert) {})
	changed := func(change func(*cert)) [][]byte { return i.chain(workloadID, change) }
	for name, c := range map[string]struct {
		chain [][]byte
		want  error
	}{
		"under the issuer":        {good, nil},
		"directly under the root": {[][]byte{direct}, nil},
		"no certificate":          {nil, bad},
		"a malformed leaf":        {[][]byte{{1}, good[1]}, bad},
		"a malformed issuer":      {[][]byte{good[0], {1}}, bad},
		"its own issuer":          {[][]byte{direct, direct}, bad},
		"another key":             {otherKey.chain(workloadID), bad},
		"no SPIFFE ID":            {i.chain("https://example.org/web"), bad},
		"another trust domain":    {i.chain("spiffe://other.org/web"), bad},
		"another signer":          {[][]byte{other.chain(workloadID)[0], good[1]}, bad},
		"a CA":                    {changed(func(c *cert) { c.IsCA = true }), bad},
		"may sign certificates":   {changed(func(c *cert) { c.KeyUsage |= x509.KeyUsageCertSign }), bad},
		"may sign nothing":        {changed(func(c *cert) { c.KeyUsage = x509.KeyUsageKeyAgreement }), bad},
		"expired":                 {changed(func(c *cert) { c.NotAfter = i.now.Add(-time.Second) }), bad},
		"from the future":         {changed(func(c *cert) { c.NotBefore = c.NotAfter }), ErrNotYetValid},
	} {
		got, err := i.bundles.verifySVID(c.chain, i.key.Public, i.now)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		} else if err == nil && got.authority != i.ca.ID() {
			t.Errorf("%s: got the authority %q, want the root %q", name, got.authority, i.ca.ID())
		}
	}
	// Without an issuer of our own, package x509 would fall back on the system's roots.
	_, err := i.bundles.verifySVID(other.chain(workloadID), i.key.Public, i.now)
	if want := "does not chain to the bundle"; !errors.Is(err, bad) || !strings.Contains(err.Error(), want) {
		t.Errorf("another root: got the error %v, want one that says %q", err, want)
	}
}

func TestSVIDMustHaveTheAnnouncedIDAndRole(t *testing.T) {
	i := newIssuance()
	for name, c := range map[string]struct {
		announced, issued, hint string
		forWorkload, forAgent   bool
	}{
		"a workload's":       {workloadID, workloadID, "", true, false},
		"an agent's":         {agentID, agentID, "", false, true},
		"another workload's": {workloadID, workloadID + "2", "", false, false},
		"another agent's":    {agentID, agentID + "2", "", false, false},
		"too long a hint":    {workloadID, workloadID, strings.Repeat("x", identity.MaxHintBytes+1), false, false},
	} {
		s := identity.X509SVID{ID: spiffeid.RequireFromString(c.announced), Chain: i.chain(c.issued), Hint: c.hint}
		if err := i.bundles.VerifyWorkload(&s, i.key, i.now); (err == nil) != c.forWorkload {
			t.Errorf("%s, for a workload: got the error %v, want accepted = %t", name, err, c.forWorkload)
		}
		if _, err := NewAgentSVID(i.bundles, c.announced, s.Chain, i.key, false, i.now); (err == nil) != c.forAgent {
			t.Errorf("%s, for the agent: got the error %v, want accepted = %t", name, err, c.forAgent)
		}
	}
	chain, early := i.chain(agentID), i.now.Add(-time.Hour)
	err := i.bundles.VerifyWorkload(&identity.X509SVID{Chain: chain}, i.key, early)
	if !errors.Is(err, ErrNotYetValid) {
		t.Errorf("too early for a workload: got the error %v, want %v", err, ErrNotYetValid)
	}
	if _, err := NewAgentSVID(i.bundles, agentID, chain, i.key, false, early); !errors.Is(err, ErrNotYetValid) {
		t.Errorf("too early for the agent: got the error %v, want %v", err, ErrNotYetValid)
	}
	if _, err := NewAgentSVID(i.bundles, agentID, chain, KeyPair{Public: i.key.Public}, false, i.now); err == nil {
		t.Error("without the private key: got an SVID, want an error")
	}
}

func TestCachedIssuerExpiresWithItsChain(t *testing.T) {
	i := newIssuance()
	brief := func(c *x509.Certificate) { c.NotAfter = i.now.Add(time.Minute) }
	for name, c := range map[string]struct{ root, issuer []byte }{
		"root":   {i.byRoot(i.ca.Root.Raw, brief), i.ca.Issuer.Raw},
		"issuer": {i.ca.Root.Raw, i.byRoot(i.ca.Issuer.Raw, brief)},
	} {
		bundles := must(NewBundles(nil, td, &identity.Bundle{TrustDomain: td, X509: [][]byte{c.root}}, nil))
		if _, err := bundles.issuer([][]byte{c.issuer}, i.now); err != nil {
			t.Errorf("before the %s expires: got the error %v, want none", name, err)
		}
		if _, err := bundles.issuer([][]byte{c.issuer}, i.now.Add(time.Hour)); err == nil {
			t.Errorf("after the %s has expired: got no error, want a rejection", name)
		}
	}
}

func TestWhichHeldSVIDMustBeReplaced(t *testing.T) {
	i := newIssuance()
	good, tainted, revoked := i.chain(workloadID), i.ca.Bundle(), new(distrust.List)
	tainted.Ending = []identity.Ending{{ID: i.ca.ID(), Tainted: true}}
	revoked.Add(distrust.Hash(i.ca.Issuer.RawSubjectPublicKeyInfo))
	for name, c := range map[string]struct {
		chain   [][]byte
		bundle  *identity.Bundle
		revoked *distrust.List
		after   time.Duration
		want    bool
	}{
		"nothing has changed": {chain: good},
		"no issuer":           {chain: good[:1]},
		"a tainted root":      {chain: good, bundle: tainted, want: true},
		"a removed root":      {chain: good, bundle: agenttest.NewCA().Bundle(), want: true},
		"a revoked issuer":    {chain: good, revoked: revoked, want: true},
		"expired":             {chain: good, after: time.Hour, want: true},
		"not valid yet":       {chain: good, after: -30 * time.Minute, want: true},
	} {
		bundles := must(NewBundles(nil, td, cmp.Or(c.bundle, i.ca.Bundle()), nil))
		held := identity.X509SVID{
			Chain: c.chain, Authority: i.ca.ID(), NotBefore: i.now, NotAfter: i.now.Add(time.Hour),
		}
		if got := bundles.RecheckAt(i.now.Add(c.after), c.revoked).distrusted(&held); got != c.want {
			t.Errorf("%s: got distrusted = %t, want %t", name, got, c.want)
		}
	}
}

func TestMemberNeedsAReadableAndUnrevokedAnchor(t *testing.T) {
	i := newIssuance()
	root, chain := i.ca.Root.Raw, must(ParseChain(i.chain("spiffe://example.org/countersign/member/a")))
	type reader = func() ([][]byte, error)
	list := func(items ...[]byte) reader { return func() ([][]byte, error) { return items, nil } }
	unreadable := func() ([][]byte, error) { return nil, fs.ErrPermission }
	revoking := func(c *x509.Certificate) Anchors {
		return Anchors{Bundles: i.bundles, Revoked: list(distrust.Hash(c.RawSubjectPublicKeyInfo))}
	}
	for name, c := range map[string]struct {
		anchors Anchors
		want    error
		says    string
	}{
		"another key is revoked": {revoking(agenttest.NewCA().Root), nil, ""},
		"its root is revoked":    {revoking(i.ca.Root), identity.ErrUnauthenticated, "revoked as compromised"},
		"its issuer is revoked":  {revoking(i.ca.Issuer), identity.ErrUnauthenticated, "revoked as compromised"},
		"unreadable revocations": {Anchors{Bundles: i.bundles, Revoked: unreadable}, fs.ErrPermission, ""},
		"its root is published":  {Anchors{Roots: list(root)}, nil, ""},
		"unreadable roots":       {Anchors{Roots: unreadable}, fs.ErrPermission, ""},
		"no roots":               {Anchors{Roots: list()}, identity.ErrInvalid, ""},
		"a malformed root":       {Anchors{Roots: list(root, []byte{1})}, identity.ErrInvalid, "cannot read"},
		"its leaf as a root":     {Anchors{Roots: list(chain[0].Raw)}, identity.ErrInvalid, ""},
		"no anchor":              {Anchors{}, identity.ErrUnauthenticated, "no CA pin or trust bundle"},
		// The pin must be the reason, because any other would come from the system's roots.
		"another pin": {Anchors{Pin: agenttest.NewCA().Pin()}, identity.ErrUnauthenticated, "matches the CA pin"},
	} {
		_, err := c.anchors.verify(chain, i.now)
		if !errors.Is(err, c.want) || (err != nil && !strings.Contains(err.Error(), c.says)) {
			t.Errorf("%s: got the error %v, want %v with the words %q", name, err, c.want, c.says)
		}
	}
	if NewAttestation(nil, i.key).MayKeep(Anchors{Bundles: i.bundles}) {
		t.Error("before any handshake: got a connection that may be kept, want none")
	}
}
