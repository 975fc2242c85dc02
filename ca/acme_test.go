package ca

import (
	"crypto/x509"
	"errors"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

const day = 24 * time.Hour

func (r *rig) order(t *testing.T, ttl time.Duration) []*x509.Certificate {
	t.Helper()
	iss := r.request(t)
	iss.TTL = ttl
	p, err := r.PrepareACME(iss)
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	return chain(t, svid.Chain)
}

func (r *rig) wantLeft(t *testing.T, what string, c *x509.Certificate, want time.Duration) {
	t.Helper()
	if got := c.NotAfter.Sub(r.clock.now().Truncate(time.Second)); got != want {
		t.Errorf("%s lasts %v, want %v", what, got, want)
	}
}

func (r *rig) verifies(t *testing.T, shown []*x509.Certificate, root identity.Authority) bool {
	opts := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), CurrentTime: r.clock.now()}
	opts.Roots.AddCert(parse(t, root.Cert))
	for _, c := range shown[1:] {
		opts.Intermediates.AddCert(c)
	}
	_, err := shown[0].Verify(opts)
	return err == nil
}

func TestIssuersFollowTheLongestLifetime(t *testing.T) {
	r := newRig(t)
	r.wantLeft(t, "the issuer of a day's certificate", r.order(t, day)[1], DefaultIssuerTTL)
	if n := r.vault.count(r.x.ID); n != 1 {
		t.Errorf("the key was opened %d times before any long certificate", n)
	}
	r.wantLeft(t, "the issuer of three days", r.order(t, 3*day)[1], 4*day)
	r.wantLeft(t, "the issuer of a week", r.order(t, 7*day)[1], 8*day)
	for range 6 { // across renewals of the ordinary issuer
		r.clock.add(11 * time.Hour)
		if err := r.renew(); err != nil {
			t.Fatal(err)
		}
		shown := r.order(t, 7*day)
		r.wantLeft(t, "a week's certificate", shown[0], 7*day)
		if !r.verifies(t, shown, r.x) {
			t.Error("it does not verify")
		}
	}
	if n := r.vault.count(r.x.ID); n != 7 {
		t.Errorf("the key was opened %d times, want 3 and then twice for each renewal", n)
	}
	svid, _ := r.mustIssue(t, r.request(t))
	r.wantLeft(t, "the issuer of other SVIDs", parse(t, svid.Chain[1]), DefaultIssuerTTL)

	iss := r.request(t)
	iss.TTL = 7*day + time.Second
	_, err := r.PrepareACME(iss)
	wantErr(t, err, identity.ErrInvalid)
	iss.TTL = day + time.Second
	_, err = r.PrepareX509(iss)
	wantErr(t, err, identity.ErrInvalid)
	iss.ID, iss.TTL = r.member, 0
	_, err = r.PrepareACME(iss)
	wantErr(t, err, identity.ErrDenied)
}

func TestLongCertificatesAreCutShort(t *testing.T) {
	r := newRig(t)
	r.vault.fail(errors.New("the KMS is down"))
	for range 3 {
		r.wantLeft(t, "a certificate without the authority's key", r.order(t, 7*day)[0], DefaultIssuerTTL)
	}
	if n := r.vault.count(r.x.ID); n != 2 {
		t.Errorf("the key was asked for %d times, want once more than at the start", n)
	}
	r.vault.fail(nil)
	r.clock.add(maxRetry)
	r.wantLeft(t, "a certificate after the outage", r.order(t, 7*day)[0], 7*day)

	ending := r.newX509(t, 3*day)
	if err := r.set(ending, r.j); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		shown := r.order(t, 7*day)
		r.wantLeft(t, "a certificate under an authority that ends", shown[0], 3*day)
		if !r.verifies(t, shown, ending) {
			t.Error("it is not under the active authority")
		}
	}
	if n := r.vault.count(ending.ID); n != 2 {
		t.Errorf("the key was opened %d times, want once for each issuer", n)
	}
}

func TestACMEChainsLeadToEarlierRoots(t *testing.T) {
	taint := func(i int, state identity.AuthorityState) func(*rig, []identity.Authority) {
		return func(r *rig, roots []identity.Authority) { roots[i].State, roots[i].TaintedAt = state, r.clock.now() }
	}
	pass := func(d time.Duration) func(*rig, []identity.Authority) {
		return func(r *rig, _ []identity.Authority) { r.clock.add(d) }
	}
	for name, c := range map[string]struct {
		rotations   int
		withoutStop int // how many of them an older release made
		then        func(*rig, []identity.Authority)
		want        []int // the roots under which the chain verifies
	}{
		"no rotation":               {0, 0, pass(0), []int{0}},
		"one":                       {1, 0, pass(0), []int{0, 1}},
		"four":                      {4, 0, pass(0), []int{0, 1, 2, 3, 4}},
		"five":                      {5, 0, pass(0), []int{1, 2, 3, 4, 5}},
		"three by an older release": {3, 3, pass(0), []int{2, 3}},
		"three, and one by this":    {4, 3, pass(0), []int{2, 3, 4}},
		"the previous is tainted":   {2, 0, taint(1, identity.AuthorityTainted), []int{2}},
		"an earlier one was":        {3, 0, taint(1, identity.AuthorityRevoked), []int{2, 3}},
		"the first root has ended":  {2, 0, pass(11 * day), []int{1, 2}},
		"both earlier ones have":    {2, 0, pass(21 * day), []int{2}},
		"the oldest of four has so": {4, 0, pass(21 * day), []int{2, 3, 4}},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t)
			roots := []identity.Authority{r.newX509(t, 10*day)}
			for i := range c.rotations {
				next := r.newX509(t, time.Duration(i+2)*10*day)
				key, err := r.vault.open(roots[i])
				if err == nil {
					next.Vouched, err = Vouch(&roots[i], key, &next, r.clock.now())
				}
				if err == nil && i >= c.withoutStop {
					if key, err = r.vault.open(next); err == nil {
						err = AddStop(&next, key)
					}
				}
				if err != nil {
					t.Fatal(err)
				}
				roots[i].State = identity.AuthorityRevoked
				roots = append(roots, next)
			}
			c.then(r, roots)
			if err := r.set(roots...); err != nil {
				t.Fatal(err)
			}
			for _, ttl := range []time.Duration{time.Hour, 7 * day} {
				shown := r.order(t, ttl)
				for i, root := range roots {
					if got := r.verifies(t, shown, root); got != slices.Contains(c.want, i) {
						t.Errorf("a certificate of %v verifies under root %d: %v", ttl, i, got)
					}
				}
				if want := 1 + len(c.want) + max(0, len(c.want)-2); len(shown) != want {
					t.Errorf("the chain has %d certificates, want %d", len(shown), want)
				}
				for i, above := range shown[1:] { // Java's key stores refuse any other order
					if err := shown[i].CheckSignatureFrom(above); err != nil {
						t.Errorf("certificate %d is not under the next: %v", i, err)
					}
				}
			}
			if own, _ := r.MemberCertificate(); len(own.Certificate) > 10 {
				t.Errorf("a member shows %d certificates, and Java takes 10", len(own.Certificate))
			}
			if svid, _ := r.mustIssue(t, r.request(t)); len(svid.Chain) != 2 {
				t.Errorf("another SVID's chain has %d certificates", len(svid.Chain))
			}
		})
	}
}
