package authority

import (
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

// publish delivers the bundle of an upstream cluster that has received the site's current JWT keys.
func (s *site) publish() {
	s.withHolders().Foreign = s.State.Foreign
	keys := append(keysForUpstream(s.State.Authorities()),
		identity.JWTKey{ID: "above", PublicKey: s.root.RawSubjectPublicKeyInfo})
	s.loop.receive(&identity.Above{
		Foreign: identity.Foreign{X509: [][]byte{s.up.Root.Raw}, JWT: keys}, Sequence: s.loop.awaited + 1,
	}, nil)
	s.loop.storePending(s.T.Context())
}

// wantHolder checks what the last rotation's report says about a cluster, and the severity of the finding about it.
func (s *site) wantHolder(kind identity.AuthorityKind, who rollout.Kind, state rollout.State, severity string) {
	s.T.Helper()
	var gotState, gotSeverity string
	for _, h := range s.srv.holdersOfRotation(s.T.Context(), new(s.rotation(kind)), false) {
		if h.Kind == string(who) {
			gotState = h.State
		}
	}
	x := &checks.Report{Now: s.Now}
	s.srv.ExamineRotations(s.T.Context(), x)
	for _, f := range x.Findings {
		if strings.HasPrefix(f.Where, string(who)) {
			gotSeverity = f.Severity
		}
	}
	if gotState != string(state) || gotSeverity != severity {
		s.T.Errorf("the %s is %q with the finding %q, want %q and %q", who, gotState, gotSeverity, state, severity)
	}
}

func (s *site) taintNow(kind identity.AuthorityKind) {
	ctx, trust := s.operator()
	old := s.Active(kind).ID
	s.State.Must(servertest.ErrOf(trust.Rotate(ctx, &adminv1.RotateRequest{Kind: string(kind), Compromised: old})))
	s.run(2 * time.Second)
	s.finishEmergency(kind, old)
}

func TestJWTRotationWaitsForTheUpstreamCluster(t *testing.T) {
	const jwt = identity.AuthorityJWT
	for name, release := range map[string]func(*site){
		"it publishes the key": (*site).publish,
		"a day passes":         func(s *site) { s.Now = s.Now.Add(defaultAckDeadline) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			s.State.Must(s.srv.EnsureAuthorities(t.Context()))
			s.publish()
			old := s.Active(jwt).ID
			s.begin(jwt)
			s.led(jwt)
			s.loop.receive(nil, errLost)
			s.Now = s.Now.Add(time.Hour)
			s.led(jwt)
			s.at(jwt, identity.RotationActivate)
			release(s)
			s.led(jwt)
			s.Now = s.Now.Add(ackSettle)
			s.led(jwt)
			if s.Active(jwt).ID == old {
				t.Error("the old key still signs, want the new one")
			}
		})
	}
}

func TestJWTTaintNamesTheUpstreamCluster(t *testing.T) {
	const jwt = identity.AuthorityJWT
	s := newSite(t)
	s.State.Must(s.srv.EnsureAuthorities(t.Context()))
	s.publish()
	s.taintNow(jwt)
	s.wantHolder(jwt, rollout.Upstream, rollout.NotYet, "")
	s.loop.receive(nil, errLost)
	s.wantHolder(jwt, rollout.Upstream, rollout.CannotKnow, checks.Warning)
	s.publish()
	s.wantHolder(jwt, rollout.Upstream, rollout.HasIt, "")
}

func TestX509TaintNamesTheUpstreamCluster(t *testing.T) {
	s := newSite(t)
	s.withHolders().Foreign = s.State.Foreign
	s.taintNow(x509Kind)
	s.wantHolder(x509Kind, rollout.Upstream, "", "") // so far the upstream is a company's CA
	s.publish()
	s.wantHolder(x509Kind, rollout.Upstream, rollout.NotYet, checks.Warning)
	s.Now = s.Now.Add(strandedWarning)
	s.wantHolder(x509Kind, rollout.Upstream, rollout.NotYet, checks.Notice)
	s.up.Rotate(t)
	s.publish()
	s.taintNow(x509Kind)
	s.wantHolder(x509Kind, rollout.Upstream, rollout.HasIt, "")
}

func TestDownstreamClusterHasATaintOnlyWithoutItsRoot(t *testing.T) {
	const below = "spiffe://example.org/below"
	s := newSite(t)
	s.below()
	s.State.Must(s.srv.downstreams.open(below))
	report := func(uses ...string) {
		s.srv.downstreams.setReport(below,
			clusterBelow{at: s.Now, sequence: s.State.Bundle().Sequence, reportsUse: true, uses: uses})
	}
	first := s.Active(x509Kind).ID
	s.taintNow(x509Kind)
	report()
	s.wantHolder(x509Kind, rollout.Downstream, rollout.NotYet, checks.Warning)
	s.up.Rotate(t)
	s.loop.receive(&identity.Above{Foreign: identity.Foreign{X509: [][]byte{s.up.Root.Raw}}}, nil)
	s.taintNow(x509Kind)
	report(first)
	s.wantHolder(x509Kind, rollout.Downstream, rollout.NotYet, checks.Warning)
	report()
	s.wantHolder(x509Kind, rollout.Downstream, rollout.HasIt, "")
}

func TestUnusedAuthorityDoesNotHoldUpTheUpstream(t *testing.T) {
	s := newSite(t)
	first := s.Active(x509Kind)
	agent := s.connect(s.Node("a"))
	s.says(agent)
	s.Now = halfLife(&first)
	s.run(time.Minute)
	wantFirst := func(when string, want identity.AuthorityState) {
		t.Helper()
		if got := s.authorityNow(x509Kind, first.ID).State; got != want {
			t.Fatalf("%s, the first authority is %s, want %s", when, got, want)
		}
	}
	wantFirst("after a renewal", identity.AuthorityRetiring)
	s.up.Rotate(t)
	s.retire(false)
	for range 2 {
		s.says(agent, used(first.ID, 1, time.Time{}))
		s.run(30 * time.Second)
	}
	wantFirst("while it is in use", identity.AuthorityRetiring)
	s.says(agent)
	s.run(time.Second)
	wantFirst("once it is unused", identity.AuthorityRevoked)
	if uses := s.loop.report().Uses; len(uses) != 1 || uses[0] == signerOf(&first) {
		t.Errorf("the cluster reports that it uses %v, want only the upstream's new authority", uses)
	}
}

func TestSiteFollowsARestoredUpstream(t *testing.T) {
	for _, phase := range []identity.RotationPhase{
		identity.RotationActivate, identity.RotationRevoke, identity.RotationDone,
	} {
		t.Run(string(phase), func(t *testing.T) {
			s := newSite(t)
			agent, first, key := s.connect(s.Node("a")), s.Active(x509Kind), s.up.Key
			run := func(oldSVIDs uint32) {
				for range 20 {
					s.says(agent, used(first.ID, oldSVIDs, time.Time{}))
					s.run(time.Second)
				}
			}
			findings := func() int {
				x := &checks.Report{Now: s.Now}
				s.srv.examineLostRoot(x)
				return len(x.Findings)
			}
			s.up.Rotate(t)
			s.retire(false)
			s.run(5 * time.Second)
			switch phase {
			case identity.RotationRevoke:
				run(1)
			case identity.RotationDone:
				run(0)
			}
			s.at(x509Kind, phase)
			s.up.Root, s.up.Key = s.root, key
			s.publish()
			cutOff := phase != identity.RotationActivate
			if got := findings(); (got > 0) != cutOff {
				t.Errorf("after the restore, check has %d findings, want one = %t", got, cutOff)
			}
			run(0)
			if roots := len(s.State.Bundle().X509); roots != 1 || !s.trustsFirstRoot() || findings() > 0 {
				t.Errorf("got %d roots and %d findings, want only the restored root and no finding", roots, findings())
			}
			if got := s.rotation(x509Kind).Taint; got != cutOff {
				t.Errorf("the SVIDs were replaced at once = %t, want %t", got, cutOff)
			}
		})
	}
}

func TestStaleBundleLosesNoRoot(t *testing.T) {
	s := newSite(t)
	s.publish()
	s.loop.receive(&identity.Above{
		Foreign: identity.Foreign{X509: [][]byte{servertest.NewUpstream(t).Root.Raw}}, Sequence: s.loop.awaited - 1,
	}, nil)
	s.run(time.Second)
	if r, ok := s.srv.rotation(x509Kind); ok {
		t.Errorf("got the rotation %+v, want none", r)
	}
}

// TestOtherClustersDoNotStopAStrictTaint: --strict refuses a change whose dry run lists anything to do.
func TestOtherClustersDoNotStopAStrictTaint(t *testing.T) {
	const below = "spiffe://example.org/below"
	s := newSite(t)
	s.below()
	s.publish()
	ctx, trust := s.operator()
	wantTodos := func(dry bool, want int) {
		t.Helper()
		res, err := trust.Rotate(ctx,
			&adminv1.RotateRequest{Kind: "x509", Compromised: s.Active(x509Kind).ID, DryRun: dry})
		s.State.Must(err)
		got := 0
		for _, h := range res.Holders {
			if h.Todo != "" {
				got++
			}
		}
		if got != want || !strings.Contains(res.String(), "authority taint --now") {
			t.Errorf("dry run %t: got %v, want %d things to do, and the upstream's command", dry, res.Holders, want)
		}
	}
	wantTodos(true, 1) // the downstream cluster is not connected
	s.State.Must(s.srv.downstreams.open(below))
	s.srv.downstreams.setReport(below, clusterBelow{at: s.Now, sequence: s.State.Bundle().Sequence})
	wantTodos(true, 0)
	wantTodos(false, 2)
}

// companyReports delivers the roots of a company's CA.
func (s *site) companyReports(roots ...[]byte) {
	s.loop.receive(&identity.Above{Foreign: identity.Foreign{X509: roots}}, nil)
	s.run(time.Second)
}

func TestReplacedRootCountsUntilItLeavesTheBundles(t *testing.T) {
	const below = "spiffe://example.org/below"
	s := newSite(t)
	s.below()
	s.State.Must(s.srv.downstreams.open(below))
	report := func(uses ...string) {
		s.srv.downstreams.setReport(below,
			clusterBelow{at: s.Now, sequence: s.State.Bundle().Sequence, reportsUse: true, uses: uses})
	}
	s.taintNow(x509Kind)
	second := s.Active(x509Kind)
	s.up.Rotate(t)
	s.companyReports(s.up.Root.Raw)
	s.State.Must(s.srv.activate(t.Context(), s.x509By(identity.AuthorityPrepared), false))
	report()
	s.wantHolder(x509Kind, rollout.Downstream, rollout.NotYet, checks.Warning)
	s.wantWarning("while the bundle has the old root", "taint --now "+second.ID)
	s.State.Must(s.srv.revoke(t.Context(), &second))
	report(second.ID)
	s.wantHolder(x509Kind, rollout.Downstream, rollout.NotYet, checks.Warning)
	report()
	s.wantHolder(x509Kind, rollout.Downstream, rollout.HasIt, "")
}

func TestJWTRotationWaitsForTheUpstreamsPartners(t *testing.T) {
	const jwt, ahead = identity.AuthorityJWT, 15 * time.Minute
	for compromised, wait := range map[bool]time.Duration{false: ahead, true: ackSettle} {
		s := newSite(t)
		s.State.Must(s.srv.EnsureAuthorities(t.Context()))
		s.publish()
		old := s.Active(jwt).ID
		s.begin(jwt, func(r *identity.Rotation) { r.Compromised = compromised })
		s.led(jwt)
		published := s.Now.Add(time.Hour)
		s.Now = published
		s.publish()
		s.loop.latest.JWTPublishAhead = ahead
		for _, after := range []time.Duration{0, wait - time.Second, wait} {
			s.Now = published.Add(after)
			s.led(jwt)
			if got, want := s.Active(jwt).ID != old, after == wait; got != want {
				t.Errorf("compromised %t, after %v: the new key signs = %t, want %t", compromised, after, got, want)
			}
		}
	}
}

func TestSiteAcknowledgesAJWTKeyAfterItsOwnConsumers(t *testing.T) {
	s := newSite(t)
	s.withHolders().Settings = rollout.Settings{OIDCIssuer: "issuer", OIDCFetchTime: 10 * time.Second}
	s.publish()
	_, key := servertest.NewKey(t)
	next := *s.loop.latest
	next.Sequence++
	next.JWT = append(next.JWT, identity.JWTKey{ID: "next", PublicKey: key})
	s.loop.receive(&next, nil)
	for _, want := range []bool{false, true} {
		s.run(9 * time.Second)
		if got := s.loop.acked == next.Sequence; got != want {
			t.Errorf("acknowledged = %t, want %t", got, want)
		}
	}
}
