package authority

import (
	"cmp"
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
)

func (r *rotor) change(kind identity.AuthorityKind, alg identity.Algorithm,
	edits ...func(*adminv1.RotateRequest)) (*adminv1.Rotation, error) {
	req := &adminv1.RotateRequest{Kind: string(kind), Algorithm: string(alg), Accept: true}
	for _, edit := range edits {
		edit(req)
	}
	ctx, trust := r.operator()
	return trust.Rotate(ctx, req)
}

// rotateTo takes a cluster without agents through a whole rotation.
func (r *rotor) rotateTo(kind identity.AuthorityKind, alg identity.Algorithm) {
	r.T.Helper()
	_, err := r.change(kind, alg)
	r.State.Must(err)
	for range 3 {
		r.led(kind)
		r.Now = r.Now.Add(time.Hour)
	}
	r.at(kind, identity.RotationDone)
}

func (r *rotor) signsWith(kind identity.AuthorityKind, want identity.Algorithm) {
	r.T.Helper()
	if active := r.Active(kind); active.Algorithm() != want {
		r.T.Fatalf("the %s authority has the algorithm %s, want %s", kind, active.Algorithm(), want)
	}
}

func wantRefusal(t *testing.T, err error, words string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), words) {
		t.Fatalf("got %v, want a refusal with %q", err, words)
	}
}

func TestLaterRotationsKeepTheAlgorithm(t *testing.T) {
	for _, kind := range []identity.AuthorityKind{x509Kind, identity.AuthorityJWT} {
		r := newRotor(t)
		for _, alg := range []identity.Algorithm{identity.P384, identity.MLDSA65, identity.P256} {
			r.rotateTo(kind, alg)
			r.signsWith(kind, alg)
			r.rotateTo(kind, "")
			r.signsWith(kind, alg)
		}
	}
}

func TestSettingsAndTheAlgorithm(t *testing.T) {
	const jwt = identity.AuthorityJWT
	r := newRotor(t)
	r.srv.cfg.Keys.X509Algorithm, r.srv.cfg.Keys.JWTAlgorithm = identity.MLDSA65, identity.MLDSA65
	r.rotateTo(x509Kind, "")
	r.rotateTo(jwt, "")
	r.signsWith(x509Kind, identity.P256) // a setting must not get around the gate
	r.signsWith(jwt, identity.P256)

	r.srv.cfg.Keys.JWTAlgorithm = identity.RSA2048
	_, err := r.change(jwt, identity.P384)
	wantRefusal(t, err, "contradicts ca.jwt_algorithm")
	r.rotateTo(jwt, "")
	r.signsWith(jwt, identity.RSA2048)
	r.srv.cfg.Keys.JWTAlgorithm = ""
	r.rotateTo(jwt, "")
	r.signsWith(jwt, identity.P256)

	fresh := newWorld(t, func(c *Config) {
		c.Keys.X509Algorithm, c.Keys.JWTAlgorithm = identity.MLDSA65, identity.P384
	})
	fresh.start(t)
	fresh.signsWith(x509Kind, identity.MLDSA65)
	fresh.signsWith(jwt, identity.P384)
}

func TestGateOfAnAlgorithm(t *testing.T) {
	r := newRotor(t)
	r.srv.cfg.Gates.cfg.Holders.Records = r.State
	r.srv.cfg.Gates.cfg.Holders.PartnerFetchTime = func() time.Duration { return 0 }
	absent := r.Node("absent")
	r.below()
	dry := func(req *adminv1.RotateRequest) { req.DryRun, req.Accept = true, false }
	preview, err := r.change(x509Kind, identity.MLDSA65, dry)
	r.State.Must(err)
	for kind, name := range map[rollout.Kind]string{
		rollout.Agent: absent.ID, rollout.Downstream: "spiffe://example.org/below", rollout.Programs: "Envoy",
	} {
		if !slices.ContainsFunc(preview.Holders, func(h *adminv1.TrustHolder) bool {
			return h.Kind == string(kind) && strings.Contains(h.Name, name) && h.State == string(rollout.CannotKnow)
		}) {
			t.Errorf("the dry run does not list the %s %s: %v", kind, name, preview.Holders)
		}
	}
	if !strings.Contains(preview.Refusal, "--accept") {
		t.Errorf("the dry run's refusal is %q, want it to ask for --accept", preview.Refusal)
	}
	_, err = r.change(x509Kind, identity.MLDSA65, func(req *adminv1.RotateRequest) { req.Accept = false })
	wantRefusal(t, err, "--accept")
	_, err = r.change(x509Kind, "rsa-2048")
	wantRefusal(t, err, "unknown algorithm")

	old := r.Node("old")
	r.connect(old) // its Hello lists no algorithm
	_, err = r.change(x509Kind, identity.P384)
	wantRefusal(t, err, "does not say that it can use ec-p384")
	if _, begun := r.srv.rotation(x509Kind); begun || len(r.State.Bundle().X509) != 1 {
		t.Fatal("a refused change has stored a rotation or published a root")
	}
	for name, edit := range map[string]func(*adminv1.RotateRequest){
		"an ordinary rotation": func(req *adminv1.RotateRequest) { req.Algorithm = "" },
		"an emergency": func(req *adminv1.RotateRequest) {
			req.Algorithm, req.Compromised = "", r.Active(x509Kind).ID
		},
		"--ignore": func(req *adminv1.RotateRequest) { req.Ignore = []string{old.ID} },
	} {
		if got, err := r.change(x509Kind, identity.P384, edit, dry); err != nil || got.Refusal != "" {
			t.Errorf("%s is refused: %v %s", name, err, got.GetRefusal())
		}
	}

	r.State.Must(r.State.PutMember(t.Context(), identity.Member{ID: "down", Address: "down:1"}))
	_, err = r.change(x509Kind, identity.P384, func(req *adminv1.RotateRequest) { req.Ignore = []string{old.ID} })
	wantRefusal(t, err, "down (cannot get the member's status")
}

func TestOldAgentThatReturnsHoldsUpTheActivation(t *testing.T) {
	r := newRotor(t)
	old := r.Node("old")
	_, err := r.change(x509Kind, identity.MLDSA65)
	r.State.Must(err)
	r.led(x509Kind)
	r.says(r.connect(old))
	for range 3 {
		r.Now = r.Now.Add(2 * defaultAckDeadline)
		r.led(x509Kind)
	}
	r.signsWith(x509Kind, identity.P256)

	ctx, trust := r.operator()
	_, err = trust.ChangeRotation(ctx, &adminv1.ChangeRotationRequest{Kind: "x509", Ignore: []string{old.ID}})
	r.State.Must(err)
	r.led(x509Kind)
	r.signsWith(x509Kind, identity.MLDSA65)
}

func TestEmergencyOvertakesAChangeThatIsNotPublished(t *testing.T) {
	r := newRotor(t)
	stolen := r.Active(x509Kind).ID
	_, err := r.change(x509Kind, identity.MLDSA65)
	r.State.Must(err)
	emergency := func(req *adminv1.RotateRequest) { req.Compromised = stolen }
	_, err = r.change(x509Kind, identity.P384, emergency)
	wantRefusal(t, err, "an emergency rotation cannot change the algorithm")
	_, err = r.change(x509Kind, "", emergency)
	r.State.Must(err)
	r.led(x509Kind)
	r.Now = r.Now.Add(urgentAckDeadline)
	r.led(x509Kind)
	r.signsWith(x509Kind, identity.P256)
	if r.Active(x509Kind).ID == stolen {
		t.Error("the stolen authority still signs")
	}
}

func TestExternalKeyAndTheAlgorithm(t *testing.T) {
	r := newRotor(t)
	key, err := identity.P384.GenerateKey()
	r.State.Must(err)
	r.srv.cfg.Keys.X509Key = r.keyAt(key, "pkcs11:object=next")
	r.srv.cfg.Keys.NewX509Key = func(string) bool { return true }
	_, err = r.change(x509Kind, identity.MLDSA65)
	wantRefusal(t, err, "cannot be in a KMS or HSM")
	_, err = r.change(x509Kind, "")
	wantRefusal(t, err, "choose ec-p384 with --algorithm")

	r.srv.cfg.Keys.X509Key = func(context.Context, identity.Algorithm) (crypto.Signer, string, error) {
		return nil, "", errors.New("the token is unplugged")
	}
	_, err = r.change(x509Kind, identity.P384)
	wantRefusal(t, err, "unplugged")

	r.srv.cfg.Keys.X509Key = func(context.Context, identity.Algorithm) (crypto.Signer, string, error) {
		return nil, "", identity.ErrNotFound
	}
	r.srv.cfg.Keys.CheckCreate = func(identity.Algorithm) error { return nil }
	_, err = r.change(x509Kind, identity.P384, func(req *adminv1.RotateRequest) { req.DryRun = true })
	r.State.Must(err)
	r.srv.cfg.Keys.CheckCreate = func(alg identity.Algorithm) error { return errors.New("it lacks " + string(alg)) }
	_, err = r.change(x509Kind, identity.P384)
	wantRefusal(t, err, "it lacks ec-p384")
	if _, begun := r.srv.rotation(x509Kind); begun {
		t.Fatal("a refused change has stored a rotation")
	}

	r.srv.cfg.Keys.X509Key = r.keyAt(key, "pkcs11:object=next")
	_, err = r.change(x509Kind, identity.P384)
	r.State.Must(err)
}

func TestRollbackNowWithdrawsTheNewKey(t *testing.T) {
	r := newRotor(t)
	agent := r.Node("a")
	s := r.connect(agent)
	original := r.Active(x509Kind).ID
	r.begin(x509Kind, func(x *identity.Rotation) { x.Algorithm, x.Ignore = identity.MLDSA65, []string{agent.ID} })
	r.led(x509Kind)
	rejected := r.rotation(x509Kind).New
	r.State.Must(r.srv.activate(t.Context(), new(r.authorityNow(x509Kind, rejected)), false))
	x := r.rotation(x509Kind)
	x.Ignore = nil
	r.State.Must(r.srv.enterPhase(t.Context(), x, identity.RotationRevoke))
	r.says(s, used(rejected, 1, time.Time{}))

	ctx, trust := r.operator()
	_, err := trust.Rollback(ctx, &adminv1.RollbackRequest{Kind: "x509"})
	r.State.Must(err)
	r.Now = r.Now.Add(time.Minute)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke) // an ordinary rollback waits for the agent's SVID

	out, err := trust.Rollback(ctx, &adminv1.RollbackRequest{Kind: "x509", Now: true})
	r.State.Must(err)
	isCutOff := func(h *adminv1.TrustHolder) bool { return h.Kind == string(rollout.CutOff) }
	if !slices.ContainsFunc(out.Holders, isCutOff) {
		t.Errorf("the answer does not name who is cut off: %v", out.Holders)
	}
	r.led(x509Kind)
	if state := r.authorityNow(x509Kind, rejected).State; state != identity.AuthorityTainted {
		t.Errorf("the rejected authority is %s, want it tainted until the deadline", state)
	}
	r.Now = r.Now.Add(withdrawDeadline)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationDone)
	if r.Active(x509Kind).ID != original || len(r.State.Bundle().X509) != 1 {
		t.Errorf("the bundle has %d roots, want only the original one", len(r.State.Bundle().X509))
	}
}

func TestRollbackDropsAKeyThatTheRotationHasNotNamedYet(t *testing.T) {
	const jwt = identity.AuthorityJWT
	r := newRotor(t)
	_, err := r.change(jwt, identity.MLDSA65)
	r.State.Must(err)
	_, err = r.srv.prepareNew(t.Context(), jwt, false) // and then the leader crashes
	r.State.Must(err)
	ctx, trust := r.operator()
	_, err = trust.Rollback(ctx, &adminv1.RollbackRequest{Kind: "jwt"})
	r.State.Must(err)
	if keys := r.State.Bundle().JWT; len(keys) != 1 {
		t.Errorf("the bundle has %d JWT keys, want only the original one", len(keys))
	}

	late, err := r.srv.cfg.Keys.makeAuthority(t.Context(), jwt, identity.MLDSA65, false)
	r.State.Must(err)
	late.State = identity.AuthorityPrepared
	_, err = r.State.PrepareAuthority(t.Context(), r.Now, late)
	r.State.Must(err)
	r.led(jwt)
	if r.State.Bundle().JWT[late.ID] != nil {
		t.Error("a key that was published just after the rollback stays in the bundle")
	}
}

func TestPreparedAuthoritySignsOnlyWithTheExpectedAlgorithm(t *testing.T) {
	r := newRotor(t)
	for _, asked := range []identity.Algorithm{"", identity.P384} {
		if asked != "" {
			_, err := r.change(x509Kind, asked)
			r.State.Must(err)
		}
		for _, has := range []identity.Algorithm{identity.P256, identity.P384} {
			prepared, err := r.srv.cfg.Keys.makeAuthority(t.Context(), x509Kind, has, false)
			r.State.Must(err)
			if got, want := r.srv.mustNotSign(&prepared), has != cmp.Or(asked, identity.P256); got != want {
				t.Errorf("asked for %q: an authority with %s is replaced = %t, want %t", asked, has, got, want)
			}
		}
	}
}

func (r *rotor) postQuantumRoots() (n int) {
	for _, der := range r.State.Bundle().X509 {
		root, err := x509.ParseCertificate(der)
		r.State.Must(err)
		if identity.UsesPostQuantum(root) {
			n++
		}
	}
	return n
}

func TestUpstreamBringsNoPostQuantumUnasked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, u := newUpperWorld(t)
		r.srv.cfg.Rotating = Rotating{Enabled: true}
		r.start(t)
		first := r.Active(x509Kind).ID

		root, pkcs8, err := ca.NewX509Authority(r.TD, identity.MLDSA65, 1000*24*time.Hour, time.Now())
		r.State.Must(err)
		key, err := x509.ParsePKCS8PrivateKey(pkcs8)
		r.State.Must(err)
		cert, err := x509.ParseCertificate(root.Cert)
		r.State.Must(err)
		token, _, err := ca.NewJWTAuthority(identity.MLDSA65, 1000*24*time.Hour, time.Now())
		r.State.Must(err)
		u.Set(func() {
			u.Old, u.Root, u.Key = [][]byte{u.Root.Raw}, cert, key.(crypto.Signer)
			u.JWT = []identity.JWTKey{{ID: token.ID, PublicKey: token.PublicKey, NotAfter: token.NotAfter}}
		})
		r.pass(6 * 24 * time.Hour) // a renewal is due
		r.looked()
		if r.Active(x509Kind).ID != first || r.postQuantumRoots() != 0 || r.State.Bundle().JWT[token.ID] != nil {
			t.Fatal("the upstream has brought ML-DSA into the cluster unasked")
		}
		wantRefusal(t, r.srv.upstreamError(), "--algorithm ml-dsa-65")

		_, err = r.change(x509Kind, identity.MLDSA65)
		r.State.Must(err)
		r.pass(upstreamRetryMost)
		r.looked()
		for range 2 {
			r.led(x509Kind)
			r.pass(time.Hour)
		}
		r.looked()
		r.signsWith(x509Kind, identity.MLDSA65)
		if r.postQuantumRoots() != 1 || r.State.Bundle().JWT[token.ID] != nil {
			t.Errorf("the bundle has %d ML-DSA roots, want 1 and still no such JWT key", r.postQuantumRoots())
		}
	})
}

func TestChangeThatTheUpstreamRefusesEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, u := newUpperWorld(t)
		r.srv.cfg.Rotating = Rotating{Enabled: true}
		r.start(t)
		u.Set(func() { u.Down = errors.New("unsupported key type") })
		_, err := r.change(x509Kind, identity.MLDSA65)
		r.State.Must(err)
		r.looked()
		wantRefusal(t, r.lead(x509Kind), "unsupported key type")

		r.pass(changePrepareTime)
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationRolledBack)
		if alg, _ := r.srv.nextAlgorithm(x509Kind); alg != identity.P256 {
			t.Errorf("the next renewal asks for %s, want %s", alg, identity.P256)
		}
	})
}

// Java accepts a handshake message of 32 KiB, and the audit log a checkpoint's chain and signature of that size.
func TestChainsAcrossManyChanges(t *testing.T) {
	r := newRotor(t)
	var keys [][]byte // of all roots so far, the newest first
	const pq = identity.MLDSA65
	for i, alg := range []identity.Algorithm{identity.P384, pq, pq, pq, pq, pq, identity.P256, identity.P256} {
		before := r.Active(x509Kind)
		keys = slices.Insert(keys, 0, before.PublicKey)
		ending, ends := rollout.EndingPin(&before)
		r.rotateTo(x509Kind, alg)

		signer, err := ca.New(ca.Config{TrustDomain: r.TD, MemberName: "countersign-0", Now: r.Self.Now})
		r.State.Must(err)
		r.State.Must(signer.SetAuthorities(r.State.Authorities(), r.srv.cfg.Keys.Open))
		member, err := signer.MemberCertificate()
		r.State.Must(err)
		endpoint, err := signer.EndpointCertificate()
		r.State.Must(err)
		acmeServer, err := signer.HostCertificate("ca.example.org")
		r.State.Must(err)
		for _, chain := range [][][]byte{member.Certificate, endpoint.Certificate, acmeServer.Certificate} {
			if size := len(slices.Concat(chain...)); size > 32<<10-128 {
				t.Errorf("rotation %d: a chain has %d bytes", i, size)
			}
		}

		public, err := x509.ParseCertificates(slices.Concat(slices.Concat(endpoint.Certificate,
			acmeServer.Certificate)...))
		r.State.Must(err)
		if has := slices.ContainsFunc(public, identity.UsesPostQuantum); has != alg.PostQuantum() {
			t.Errorf("rotation %d to %s: ML-DSA in an endpoint's chain is %v", i, alg, has)
		}

		shown, err := x509.ParseCertificates(slices.Concat(member.Certificate...))
		r.State.Must(err)
		for age, key := range keys[:min(len(keys), 4)] {
			works := slices.ContainsFunc(shown, func(c *x509.Certificate) bool {
				return slices.Equal(c.RawSubjectPublicKeyInfo, key)
			})
			announced := ends && ending.Name == node.Pin(key)
			if (age < 2 && !works) || (works && announced) {
				t.Errorf("rotation %d: the pin of %d rotations ago works %v, announced to end %v",
					i, age+1, works, announced)
			}
		}
	}
}

func TestDownstreamClusterAcknowledgesPostQuantumOnlyOnceAsked(t *testing.T) {
	s := newSite(t)
	s.State.Must(s.srv.EnsureAuthorities(t.Context()))
	record := s.Node("a")
	agent := s.connect(record)
	root, _, err := ca.NewX509Authority(s.TD, identity.MLDSA65, 1000*time.Hour, s.Now)
	s.State.Must(err)
	sequence := s.loop.awaited + 1
	s.loop.receive(&identity.Above{
		Foreign: identity.Foreign{X509: [][]byte{s.up.Root.Raw, root.Cert}}, Sequence: sequence,
	}, nil)
	want := func(when string, roots int, followed ...identity.AuthorityKind) {
		t.Helper()
		if got := s.loop.report(); got.Acked != sequence || !slices.Equal(got.PostQuantum, followed) {
			t.Fatalf("%s, the cluster acknowledges %d with ML-DSA for %v, want %d and %v",
				when, got.Acked, got.PostQuantum, sequence, followed)
		}
		x := &checks.Report{Now: s.Now}
		s.srv.examineHeldKeys(x)
		if s.postQuantumRoots() != roots || len(x.Findings) != 1-roots {
			t.Fatalf("%s, the cluster has %d ML-DSA roots and %d findings, want %d and %d",
				when, s.postQuantumRoots(), len(x.Findings), roots, 1-roots)
		}
	}

	s.run(time.Second)
	s.says(agent)
	s.run(time.Second)
	want("unasked", 0)

	_, err = s.change(x509Kind, identity.MLDSA65, func(req *adminv1.RotateRequest) { req.Ignore = []string{record.ID} })
	s.State.Must(err)
	s.run(3 * time.Second)
	want("with a prepared ML-DSA authority", 1)
	s.State.Must(s.srv.activate(t.Context(), s.x509By(identity.AuthorityPrepared), false))
	s.run(time.Second)
	want("while an agent lacks the root", 1)
	s.says(agent)
	s.run(time.Second)
	want("once all have the root", 1, x509Kind)
}

func TestPostQuantumKeyFromBelowIsHeldBackAndReported(t *testing.T) {
	r := newRotor(t)
	key, _, err := ca.NewJWTAuthority(identity.MLDSA65, year, r.Now)
	r.State.Must(err)
	const below = "spiffe://example.org/below"
	msg := &downstreamv1.Keys{Keys: []*downstreamv1.Keys_Key{
		{Kid: key.ID, PublicKey: key.PublicKey, NotAfter: timestamppb.New(key.NotAfter)},
	}}
	receive := func() (keys, findings int) {
		f, err := r.srv.foreignKeys(below, msg)
		r.State.Must(err)
		r.srv.downstreams.setReport(below, clusterBelow{heldBack: lacksPostQuantumKey(f, msg, r.Now)})
		x := &checks.Report{Now: r.Now}
		r.srv.examineHeldKeysBelow(x)
		return len(f.JWT), len(x.Findings)
	}

	if keys, findings := receive(); keys != 0 || findings != 1 {
		t.Errorf("unasked: got %d keys and %d findings, want only a finding", keys, findings)
	}
	_, err = r.change(identity.AuthorityJWT, identity.MLDSA65)
	r.State.Must(err)
	r.led(identity.AuthorityJWT)
	if keys, findings := receive(); keys != 1 || findings != 0 {
		t.Errorf("once asked: got %d keys and %d findings, want only the key", keys, findings)
	}
	msg.Keys[0].NotAfter = timestamppb.New(r.Now.Add(-time.Second))
	if keys, findings := receive(); keys != 0 || findings != 0 {
		t.Errorf("once expired: got %d keys and %d findings, want neither", keys, findings)
	}
}

func TestGateAsksOtherMembersAboutTheirProxies(t *testing.T) {
	r := newRotor(t)
	const proxy = "spiffe://example.org/shop/web"
	r.Other("m2", nil, &memberv1.ReportResponse_Party{Id: r.Node("a").ID, Connected: true, Proxy: proxy})
	_, err := r.change(x509Kind, identity.P384)
	wantRefusal(t, err, "the proxy of "+proxy)
}
