package authority

import (
	"context"
	"crypto"
	"crypto/x509"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/distrust"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
)

// upstreamGoesPostQuantum makes the upstream cluster sign with a new ML-DSA root. It delivers no bundle.
func (s *site) upstreamGoesPostQuantum() {
	s.T.Helper()
	root, pkcs8, err := ca.NewX509Authority(s.TD, identity.MLDSA65, 1000*time.Hour, s.Now)
	s.State.Must(err)
	key, err := x509.ParsePKCS8PrivateKey(pkcs8)
	s.State.Must(err)
	s.up.Root, err = x509.ParseCertificate(root.Cert)
	s.State.Must(err)
	s.up.Key = key.(crypto.Signer)
}

// stall takes the leader's steps, and checks that the rotation gets no authority because of the upstream's ML-DSA.
func (s *site) stall(t *testing.T) {
	t.Helper()
	for range 2 {
		s.loop.step(t.Context())
	}
	wantRefusal(t, s.lead(x509Kind), "--algorithm ml-dsa-65")
	s.at(x509Kind, identity.RotationPrepare)
}

func TestLateDownstreamClusterFollowsToPostQuantum(t *testing.T) {
	for name, leave := range map[string]func(*site){
		"the old root is retired": func(s *site) { s.retire(false) },
		"the old root is gone":    func(s *site) { s.tell(nil, [][]byte{}) },
		"the old root is stolen":  func(s *site) { s.retire(true) },
		"the old root is revoked": func(s *site) {
			s.tell(nil, [][]byte{distrust.Hash(s.root.RawSubjectPublicKeyInfo)})
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			s.withHolders()
			s.upstreamGoesPostQuantum()
			leave(s)
			s.stall(t)
			s.Now = s.Now.Add(2 * changePrepareTime)
			stuck := s.rotation(x509Kind)

			_, err := s.change(x509Kind, "")
			wantRefusal(t, err, "already in progress")
			_, err = s.change(x509Kind, identity.MLDSA65, func(req *adminv1.RotateRequest) { req.Accept = false })
			wantRefusal(t, err, "--accept")
			_, err = s.change(x509Kind, identity.MLDSA65, func(req *adminv1.RotateRequest) { req.DryRun = true })
			s.State.Must(err)
			if got := s.rotation(x509Kind); got.Revision != stuck.Revision {
				t.Fatalf("after two refusals and a dry run, the rotation is %+v, want %+v", got, stuck)
			}

			_, err = s.change(x509Kind, identity.MLDSA65)
			s.State.Must(err)
			got := s.rotation(x509Kind)
			if got.Taint != stuck.Taint || got.Compromised != stuck.Compromised ||
				got.UseDeadline != stuck.UseDeadline || (stuck.Compromised && got.AckDeadline != stuck.AckDeadline) {
				t.Errorf("the rotation is %+v, want it as urgent as %+v", got, stuck)
			}
			if s.srv.changeIsStuck(&got) {
				t.Error("the change counts as stuck, want it to have its own time")
			}

			s.run(2 * time.Second)
			_, err = s.change(x509Kind, identity.MLDSA65)
			wantRefusal(t, err, "already in progress") // it has its authority
			s.run(time.Minute)
			s.signsWith(x509Kind, identity.MLDSA65)
		})
	}
}

func TestEmergencyAboveOvertakesAChangeThatIsNotPublished(t *testing.T) {
	s := newSite(t)
	_, err := s.change(x509Kind, identity.P384)
	s.State.Must(err)
	s.up.Rotate(t)
	s.retire(true)
	s.run(time.Minute)
	s.signsWith(x509Kind, identity.P256)
	if active := s.Active(x509Kind); !contains(active.Roots[:1], s.up.Root.Raw) {
		t.Error("the authority is still below the stolen root")
	}
}

func TestEmergencyCanReturnToTheActiveAlgorithm(t *testing.T) {
	s := newSite(t)
	stolen := s.Active(x509Kind).ID
	_, err := s.change(x509Kind, "", func(req *adminv1.RotateRequest) { req.Compromised = stolen })
	s.State.Must(err)
	for _, want := range []identity.Algorithm{identity.P384, identity.P256} {
		_, err = s.change(x509Kind, want)
		s.State.Must(err)
		if got, _ := s.srv.nextAlgorithm(x509Kind); got != want {
			t.Errorf("the emergency asks the upstream for %s, want %s", got, want)
		}
	}
}

func TestDownstreamClusterGoesBackOnlyAfterItsUpstream(t *testing.T) {
	s := newSite(t)
	s.State.Must(s.srv.EnsureAuthorities(t.Context()))
	s.withHolders()
	_, err := s.change(x509Kind, identity.MLDSA65)
	s.State.Must(err)
	s.upstreamGoesPostQuantum()
	s.tell(nil, [][]byte{})
	for range 3 {
		s.run(10 * time.Second)
		s.Now = s.Now.Add(time.Hour)
	}
	s.at(x509Kind, identity.RotationDone)

	s.srv.upstream.setBundle(nil) // as at a follower
	_, err = s.change(x509Kind, identity.P256)
	wantRefusal(t, err, "Move the upstream to a classical algorithm first")
	_, err = s.change(identity.AuthorityJWT, identity.P384)
	s.State.Must(err)

	s.root = s.up.Root
	s.up.Rotate(t)
	s.tell(nil, nil)
	s.loop.storePending(t.Context())
	_, err = s.change(x509Kind, identity.P256)
	s.State.Must(err)
	s.run(time.Minute)
	s.signsWith(x509Kind, identity.P256)
}

func TestLeaderReportsHeldKeysWhenAFollowerIsAsked(t *testing.T) {
	s := newSite(t)
	s.upstreamGoesPostQuantum()
	s.tell(nil, nil)
	x := &checks.Report{Now: s.Now}
	s.srv.ExamineRotations(skipmembers.Alone(t.Context()), x)
	if !slices.ContainsFunc(x.Findings, func(f *adminv1.Finding) bool { return strings.Contains(f.What, "ML-DSA") }) {
		t.Errorf("the leader's findings are %v, want one about the ML-DSA root", x.Findings)
	}
}

func TestHeldKeyIsOfferedAgainWithEachNewBundle(t *testing.T) {
	s := newSite(t)
	s.State.Must(s.srv.EnsureAuthorities(t.Context()))
	s.connect(s.Node("silent")) // so the cluster acknowledges nothing, and its report stays the same
	s.loop.reports = make(chan identity.Below, 1)
	for i, c := range []struct {
		sequence uint64
		keys     []identity.JWTKey
		want     bool
	}{
		{10, nil, true},
		{10, nil, false},
		{11, nil, true},
		{12, keysForUpstream(s.State.Authorities()), false},
	} {
		s.loop.receive(&identity.Above{
			Foreign: identity.Foreign{X509: [][]byte{s.root.Raw}, JWT: c.keys}, Sequence: c.sequence,
		}, nil)
		s.run(time.Second)
		sent := len(s.loop.reports) > 0
		if sent {
			<-s.loop.reports
		}
		if sent != c.want {
			t.Errorf("after bundle %d, a report is sent = %t, want %t", i+1, sent, c.want)
		}
	}
}

const belowID = "spiffe://example.org/below"

// belowSays has the downstream cluster acknowledge the current bundle, and lets the time to settle pass.
func (r *rotor) belowSays(kind identity.AuthorityKind, postQuantum map[identity.AuthorityKind]bool) {
	r.T.Helper()
	r.led(kind)
	r.srv.downstreams.setReport(belowID, clusterBelow{
		at: r.Now, sequence: r.State.Bundle().Sequence, reportsUse: true, postQuantum: postQuantum,
	})
	for range 3 {
		r.led(kind)
		r.Now = r.Now.Add(time.Hour)
	}
}

// A downstream cluster of 0.11.0 reports the same as one that has not followed.
func TestOnlyAChangeWaitsForADownstreamClusterToFollow(t *testing.T) {
	const jwt = identity.AuthorityJWT
	for kind, other := range map[identity.AuthorityKind]identity.AuthorityKind{x509Kind: jwt, jwt: x509Kind} {
		t.Run(string(kind), func(t *testing.T) {
			r := newRotor(t)
			r.withHolders()
			r.below()
			r.State.Must(r.srv.downstreams.open(belowID))
			wantWarnings := func(want int) {
				t.Helper()
				x := &checks.Report{Now: r.Now}
				r.srv.examineHeldKeysBelow(x)
				if len(x.Findings) != want {
					t.Errorf("the findings are %v, want %d", x.Findings, want)
				}
			}

			_, err := r.change(kind, identity.MLDSA65)
			r.State.Must(err)
			r.belowSays(kind, map[identity.AuthorityKind]bool{other: true})
			r.signsWith(kind, identity.P256)
			change := r.rotation(kind)
			waitsFor(t, r.srv.activationGate(t.Context(), r.srv.newAuthorityOf(&change), &change),
				belowID+"=has not changed to ML-DSA")
			holders := r.srv.holdersOfRotation(t.Context(), &change, false)
			if !slices.ContainsFunc(holders, func(h *adminv1.TrustHolder) bool {
				return h.Name == belowID && h.State == string(rollout.NotYet)
			}) {
				t.Errorf("the report is %v, want it to say that the downstream cluster lacks the key", holders)
			}
			wantWarnings(0)

			r.begin(other)
			r.belowSays(other, nil)
			r.at(other, identity.RotationDone)
			r.belowSays(kind, nil)
			r.signsWith(kind, identity.P256)

			r.belowSays(kind, map[identity.AuthorityKind]bool{kind: true})
			r.signsWith(kind, identity.MLDSA65)
			wantWarnings(0)

			first := r.Active(kind).ID
			r.begin(kind)
			r.belowSays(kind, nil)
			if r.Active(kind).ID == first {
				t.Error("a rotation from ML-DSA to ML-DSA waits for the downstream cluster, want it not to")
			}
			wantWarnings(1)
		})
	}
}

func TestAnotherMemberTellsWhetherADownstreamClusterHasFollowed(t *testing.T) {
	for _, followed := range []bool{false, true} {
		r := newRotor(t)
		r.Other("m2", nil, &memberv1.ReportResponse_Party{Id: belowID, Connected: true, PostQuantum: followed})
		if got := r.census.Take(t.Context(), x509Kind, "").Parties[belowID].PostQuantum; got != followed {
			t.Errorf("the census says that the cluster has followed = %t, want %t", got, followed)
		}
	}
}

// The upstream cluster's later rotations do not wait for a cluster that has gone back, so they must not cut it off.
func TestClusterWithAPostQuantumKeyFromAboveTakesTheNext(t *testing.T) {
	s := newSite(t)
	pair := func() identity.Foreign {
		root, _, err := ca.NewX509Authority(s.TD, identity.MLDSA65, 1000*time.Hour, s.Now)
		s.State.Must(err)
		key, _, err := ca.NewJWTAuthority(identity.MLDSA65, 1000*time.Hour, s.Now)
		s.State.Must(err)
		return identity.Foreign{
			Source: identity.SourceUpstream, X509: [][]byte{s.root.Raw, root.Cert},
			JWT: []identity.JWTKey{{ID: key.ID, PublicKey: key.PublicKey, NotAfter: key.NotAfter}},
		}
	}
	active, next := pair(), &identity.Above{Foreign: pair()}

	if _, held := s.srv.withoutPostQuantum(next); len(held) != 2 {
		t.Errorf("without an ML-DSA key, the cluster holds back %v, want both kinds", held)
	}
	s.State.Must(s.State.PutForeign(t.Context(), active))
	if _, held := s.srv.withoutPostQuantum(next); len(held) != 0 {
		t.Errorf("with the upstream's active ML-DSA keys, the cluster holds back %v, want nothing", held)
	}
}

func TestCheckNamesPostQuantumRootsThatStayAfterARollback(t *testing.T) {
	s, _ := newCompany(t)
	root, _, err := ca.NewX509Authority(s.TD, identity.MLDSA65, 1000*time.Hour, s.Now)
	s.State.Must(err)
	roots := [][]byte{s.root.Raw, root.Cert}
	d := s.srv.Dependency(probe.UpstreamCA{Try: func(context.Context) ([][]byte, error) { return roots, nil }})
	want := func(when string, leftOut bool, notices int) {
		t.Helper()
		s.companyReports(roots...)
		if err := d.Try(t.Context()); (err != nil) != leftOut || (s.postQuantumRoots() == 0) != leftOut {
			t.Errorf("%s, the bundle has %d ML-DSA roots and the probe says %v, want the root left out = %t",
				when, s.postQuantumRoots(), err, leftOut)
		}
		x := &checks.Report{Now: s.Now}
		s.srv.examineKeptKeys(x)
		if len(x.Findings) != notices {
			t.Errorf("%s, the findings are %v, want %d", when, x.Findings, notices)
		}
	}

	want("unasked", true, 0)
	_, err = s.change(x509Kind, identity.MLDSA65)
	s.State.Must(err)
	s.run(time.Second)
	want("during the change", false, 0)
	_, err = s.srv.abandon(t.Context(), s.rotation(x509Kind), "a test", false)
	s.State.Must(err)
	want("after its rollback", false, 1)
}

func TestOnlyAClusterThatReadsPostQuantumKeysGetsThem(t *testing.T) {
	r := newRotor(t)
	_, err := r.change(identity.AuthorityJWT, identity.MLDSA65)
	r.State.Must(err)
	r.led(identity.AuthorityJWT)

	sent, _ := metadata.FromOutgoingContext(callmeta.WithPostQuantum(t.Context()))
	all := readableBundle(metadata.NewIncomingContext(t.Context(), sent), r.State.Bundle()).GetJwtAuthorities()
	if len(all) != 2 {
		t.Errorf("a cluster that reads ML-DSA gets %d JWT keys, want both", len(all))
	}
	rest := readableBundle(t.Context(), r.State.Bundle()).GetJwtAuthorities()
	if len(rest) != 1 || identity.IsPostQuantum(rest[0].GetPublicKey()) {
		t.Errorf("a cluster of 0.11.0 gets %d JWT keys, want only the classical one", len(rest))
	}
}
