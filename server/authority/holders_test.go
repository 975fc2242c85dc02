package authority

import (
	"crypto/x509"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
)

// withHolders adds the holders that never report.
func (r *rotor) withHolders() *rollout.List {
	l := r.srv.cfg.Gates.cfg.Holders
	l.Records, l.Accounts, l.PartnerFetchTime = r.State, r.State.ACMEAccounts, func() time.Duration { return 0 }
	return l
}

func (r *rotor) leadAfter(d time.Duration) {
	r.led(x509Kind)
	r.Now = r.Now.Add(d)
	r.led(x509Kind)
}

func TestRotationWaitsForACMEHosts(t *testing.T) {
	for name, c := range map[string]struct {
		ttl, configured, want time.Duration
		client, compromised   bool
	}{
		"one period":         {ttl: 24 * time.Hour, client: true, want: time.Hour + 5*time.Second},
		"a shorter period":   {ttl: time.Hour, client: true, want: 5*time.Minute + 5*time.Second},
		"publish_ahead":      {ttl: 24 * time.Hour, client: true, configured: time.Minute, want: time.Minute},
		"no client":          {ttl: 24 * time.Hour, want: ackSettle},
		"after a compromise": {ttl: 24 * time.Hour, client: true, compromised: true, want: ackSettle},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRotor(t)
			r.withHolders().ACMEFetchTime = c.configured
			r.account(c.ttl, c.client)
			old := r.Active(x509Kind).ID
			r.begin(x509Kind, func(x *identity.Rotation) { x.Taint, x.Compromised = c.compromised, c.compromised })
			r.leadAfter(c.want - time.Second)
			r.at(x509Kind, identity.RotationActivate)
			r.leadAfter(time.Second)
			if r.Active(x509Kind).ID == old {
				t.Errorf("the old root still signs after %v", c.want)
			}
		})
	}
}

// An upstream CA may issue intermediates that last for less time than a kubelet takes to refresh the bundle.
func TestOnlyANewRootOrJWTKeyMustBePublishedAhead(t *testing.T) {
	gates := newRotor(t).srv.cfg.Gates
	gates.cfg.PublishAhead = func(identity.AuthorityKind) time.Duration { return time.Minute }
	for _, c := range []struct {
		kind    identity.AuthorityKind
		newRoot bool
		want    time.Duration
	}{
		{x509Kind, true, time.Minute}, {x509Kind, false, 0}, {identity.AuthorityJWT, false, time.Minute},
	} {
		if got, _ := gates.fetchTime(c.kind, c.newRoot); got != c.want {
			t.Errorf("%s, with a new root: %t, waits for %v, want %v", c.kind, c.newRoot, got, c.want)
		}
	}
}

func TestCheckNamesStrandedHolders(t *testing.T) {
	for _, compromised := range []bool{true, false} {
		r := newRotor(t)
		r.withHolders()
		r.account(time.Hour, true)
		r.begin(x509Kind, func(x *identity.Rotation) {
			x.Taint, x.Compromised, x.UseDeadline = true, compromised, time.Second
		})
		for _, d := range []time.Duration{ackSettle, time.Hour, time.Second} {
			r.leadAfter(d)
		}
		r.at(x509Kind, identity.RotationDone)
		for after, severity := range map[time.Duration]string{0: checks.Warning, 25 * time.Hour: checks.Notice} {
			x := &checks.Report{Now: r.Now.Add(after)}
			r.srv.ExamineRotations(t.Context(), x)
			var got, want string
			for _, f := range x.Findings {
				got += f.Severity + ": " + f.Where
			}
			if compromised {
				want = severity + ": ACME account shop"
			}
			if got != want {
				t.Errorf("compromised %t, after %v: found %q, want %q", compromised, after, got, want)
			}
		}
	}
}

func TestCheckBlamesOnlyHoldersFromBeforeTheTaint(t *testing.T) {
	for when, want := range map[string]string{
		"before": "warning: partner partner.org, warning: partner (any other reader of url), " +
			"warning: ACME account shop, warning: downstream cluster, warning: agent",
		"during": "notice: partner (any other reader of url), warning: downstream cluster, warning: agent",
		"after":  "notice: partner (any other reader of url)",
	} {
		r := newRotor(t)
		l := r.withHolders()
		l.PartnerFetchTime = func() time.Duration { return time.Hour }
		addHolders := func(phase string) {
			if phase != when {
				return
			}
			r.Now = r.Now.Add(time.Second)
			started := r.Now
			l.Endpoints = map[string]string{identity.ProfileSPIFFE: "url"}
			l.StartedAt = func() time.Time { return started }
			_, err := r.State.PutFederation(t.Context(), r.Now, identity.Federation{
				TrustDomain: "partner.org", URL: "https://partner.test", Profile: identity.ProfileWeb,
			}, false, 0)
			r.State.Must(err)
			r.account(time.Hour, true)
			r.Node("off")
			r.below()
		}

		addHolders("before")
		old := r.toRevokeQuietly()
		r.State.Must(r.State.TaintAuthority(t.Context(), r.Now, x509Kind, old.ID, time.Second, true))
		addHolders("during")
		r.State.Must(r.State.RevokeAuthority(t.Context(), r.Now, x509Kind, old.ID))
		addHolders("after")

		x := &checks.Report{Now: r.Now}
		r.srv.examineHolders(t.Context(), x)
		var found []string
		for _, f := range x.Findings {
			where, _, _ := strings.Cut(f.Where, " spiffe://")
			found = append(found, f.Severity+": "+where)
		}
		if got := strings.Join(found, ", "); got != want {
			t.Errorf("holders from %s the rotation: found %q, want %q", when, got, want)
		}
	}
}

func TestRestartKeepsTheWarningAboutReadersAfterATheft(t *testing.T) {
	for theft, want := range map[bool]string{true: checks.Warning, false: checks.Notice} {
		s, _ := newCompany(t)
		old := s.Active(x509Kind).ID
		s.switchRoot()
		s.State.Must(s.State.TaintAuthority(t.Context(), s.Now, x509Kind, old, time.Second, theft))

		l := s.withHolders()
		l.Endpoints = map[string]string{identity.ProfileSPIFFE: "url"}
		l.PartnerFetchTime = func() time.Duration { return time.Hour }
		l.StartedAt = func() time.Time { return s.Now.Add(time.Second) }
		s.wantFinding("may keep trusting the tainted root", want)
	}
}

func TestDryRunNamesWhoIsCutOff(t *testing.T) {
	r := newRotor(t)
	r.withHolders()
	r.account(time.Hour, true)
	r.below()
	off := r.Node("off")
	r.says(r.connect(r.Node("on")))
	res, err := r.srv.Rotate(t.Context(), &adminv1.RotateRequest{
		Kind: "x509", Taint: true, AckDeadline: durationpb.New(10 * time.Second), DryRun: true,
	})
	r.State.Must(err)
	got := map[string]string{}
	for _, h := range res.Holders {
		got[h.Name] = h.Why + "; " + h.Todo
	}
	for name, want := range map[string]string{
		"shop": "unable to fetch", "spiffe://example.org/below": "beside its members", off.ID: "join token",
		"(1 of them)": "will get the new bundle",
	} {
		if !strings.Contains(got[name], want) {
			t.Errorf("%s: got %q, want %q", name, got[name], want)
		}
	}
}

// Of the first five rotations, the fourth ends the first root's pin, and the fifth that of the second.
func TestEndingPinIsNamed(t *testing.T) {
	r := newRotor(t)
	var pins []string
	accepted := func(pin string) bool {
		shown, err := x509.ParseCertificates(slices.Concat(r.Active(x509Kind).Vouched...))
		r.State.Must(err)
		return len(node.PinnedRoots(shown, pin, r.Now)) > 0
	}
	noticed := func() (where string) {
		x := &checks.Report{Now: r.Now}
		r.srv.examinePins(x)
		for _, f := range x.Findings {
			where += strings.TrimPrefix(f.Where, string(rollout.OldPin)+" ")
		}
		return where
	}
	for i := range 5 {
		pins = append(pins, node.Pin(r.Active(x509Kind).PublicKey))
		var want, named string
		if i >= 3 {
			want = pins[i-3]
		}
		res, err := r.srv.Rotate(t.Context(), &adminv1.RotateRequest{Kind: "x509", DryRun: true})
		r.State.Must(err)
		for _, h := range res.Holders {
			named += h.Name
		}
		if early := noticed(); named != want || early != "" {
			t.Errorf("rotation %d: the dry run names %q, want %q; check names %q, want none", i+1, named, want, early)
		}
		r.begin(x509Kind, func(x *identity.Rotation) { x.UseDeadline = time.Second })
		r.led(x509Kind)
		if got := noticed(); got != want {
			t.Errorf("rotation %d: check names %q, want %q", i+1, got, want)
		}
		for _, d := range []time.Duration{ackSettle, time.Minute, time.Second} {
			r.leadAfter(d)
		}
		r.at(x509Kind, identity.RotationDone)
		for k, pin := range pins {
			if got, want := accepted(pin), k > i-3; got != want {
				t.Errorf("after rotation %d, the pin of root %d works: %t, want %t", i+1, k+1, got, want)
			}
		}
	}
}

// vouches reports whether a partner with only that root would accept the bundle endpoint.
func (r *rotor) vouches(root identity.Authority) bool {
	r.srv.LoadAuthorities()
	shown, err := r.CA.EndpointCertificate()
	r.State.Must(err)
	cert, err := x509.ParseCertificate(root.Cert)
	r.State.Must(err)
	_, _, err = x509svid.ParseAndVerify(shown.Certificate,
		x509bundle.FromX509Authorities(r.Self.TrustDomain, []*x509.Certificate{cert}), x509svid.WithTime(r.Now))
	return err == nil
}

func TestCompromisedRootVouchesForNoPreparedSuccessor(t *testing.T) {
	r := newRotor(t)
	old := r.Active(x509Kind)
	r.begin(x509Kind)
	r.led(x509Kind)
	_, err := r.srv.Rotate(t.Context(), &adminv1.RotateRequest{Kind: "x509", Compromised: old.ID})
	r.State.Must(err)
	r.State.Must(r.srv.activate(t.Context(), r.x509By(identity.AuthorityPrepared), false))
	if r.vouches(old) {
		t.Error("the compromised root vouches between the activation and the taint")
	}
}

func TestCompromiseOfARetiredRoot(t *testing.T) {
	r := newRotor(t)
	r.Node("off")
	old := r.Active(x509Kind)
	r.begin(x509Kind, func(x *identity.Rotation) { x.AckDeadline = time.Second })
	r.leadAfter(time.Second)
	if !r.vouches(old) {
		t.Fatal("a retiring root does not vouch for its successor")
	}
	req := &adminv1.AuthorityRequest{Kind: "x509", Id: old.ID, UseDeadline: durationpb.New(time.Minute)}
	for _, req.Compromised = range []string{"", old.ID} {
		_, err := r.srv.TaintAuthority(t.Context(), req)
		r.State.Must(err)
		r.led(x509Kind)
		if r.vouches(old) {
			t.Error("a tainted root vouches to partners")
		}
		if pins := len(r.Active(x509Kind).Vouched) > 0; pins != (req.Compromised == "") {
			t.Errorf("compromised %q: pins lead to the new root: %t", req.Compromised, pins)
		}
	}
	r.leadAfter(time.Minute)
	r.at(x509Kind, identity.RotationDone)
}

func TestCompromiseGivesAConnectedSiteOnlyTheSettlingTime(t *testing.T) {
	const below = "spiffe://example.org/below"
	for _, c := range []struct{ compromised, connected, signs bool }{
		{true, true, true}, {true, false, false}, {false, true, false},
	} {
		r := newRotor(t)
		r.below()
		r.srv.downstreams.setReport(below, clusterBelow{at: r.Now, sequence: 1})
		if c.connected {
			r.State.Must(r.srv.downstreams.open(below))
		}
		old := r.Active(x509Kind).ID
		r.begin(x509Kind, func(x *identity.Rotation) { x.Taint, x.Compromised = true, c.compromised })
		r.leadAfter(ackSettle - time.Second)
		r.at(x509Kind, identity.RotationActivate)
		r.leadAfter(time.Second)
		if got := r.Active(x509Kind).ID != old; got != c.signs {
			t.Errorf("%+v: the new root signs = %v", c, got)
		}
	}
}
