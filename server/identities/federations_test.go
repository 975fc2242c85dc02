package identities_test

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func count(f *world.FakeFederation) int { return f.Log.Proposed("put_federated_bundle") }

func federation(t testing.TB, w *world.World) adminv1.FederationClient {
	t.Helper()
	return adminv1.NewFederationClient(world.DialWith(t, w.Socket, insecure.NewCredentials()))
}

func TestFederationAdmin(t *testing.T) {
	w, f := world.NewFederatedWorld(t)
	w.Start(t)
	c, ctx := federation(t, w), servertest.Context(t)
	if d := w.Services.Federations.PublishAhead(); d != 15*time.Minute {
		t.Errorf("a new key must wait %v", d)
	}
	req := world.PutRequest(t, "partner.org")
	req.DryRun = true
	res, err := c.CreateFederation(ctx, req)
	if err != nil || res.Sequence != 3 || !res.Pinned || len(f.Federations()) != 0 {
		t.Fatalf("dry run: %v, %v, %d", res, err, len(f.Federations()))
	}
	req.DryRun = false
	if res, err = c.CreateFederation(ctx, req); err != nil || res.Revision == 0 || res.X509Authorities != 1 ||
		res.JwtAuthorities != 1 || len(res.Bundle.X509Authorities) != 1 {
		t.Fatalf("%v, %v", res, err)
	}
	if _, err = c.CreateFederation(ctx, req); err == nil {
		t.Error("twice")
	}
	events := w.Audit.Find("admin.create_federation", audit.OK)
	if len(events) != 2 || !strings.Contains(fmt.Sprint(events[1]), "x509_sha256") ||
		!slices.Equal(events[1].Subjects, []string{"partner.org"}) {
		t.Errorf("audit: %+v", events)
	}
	servertest.Eventually(t, "every member records the change", func() bool {
		return len(w.Audit.Find(audit.FederationChange, audit.OK)) == 1
	})

	list, err := c.ListFederations(ctx, &adminv1.Empty{})
	if err != nil || len(list.Federations) != 1 ||
		list.Federations[0].Bundle != nil || list.Federations[0].Status != nil ||
		!strings.Contains(list.Federations[0].StatusUnknownBecause, "not fetched the bundle yet") {
		t.Errorf("%v, %v", list, err)
	}
	// An update keeps the bundle, and is refused if somebody was faster.
	up := &adminv1.PutFederationRequest{
		TrustDomain: "partner.org", Url: "https://elsewhere.org/b", Profile: identity.ProfileWeb,
		Revision: res.Revision,
	}
	if res, err = c.UpdateFederation(ctx, up); err != nil || res.Url != "https://elsewhere.org/b" || res.Sequence != 3 {
		t.Errorf("%v, %v", res, err)
	}
	_, err = c.UpdateFederation(ctx, up)
	servertest.WantCode(t, err, codes.FailedPrecondition, "changed by someone else")

	// Entries warn of a federates_with that has no effect.
	e := w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/prod",
		FederatesWith: []string{"partner.org", "nobody.org"},
	})
	if len(e.Warnings) != 1 || !strings.Contains(e.Warnings[0], "nobody.org") {
		t.Errorf("warnings %q", e.Warnings)
	}
	if e, err = w.Admin(t).GetEntry(ctx, &adminv1.NameRequest{Name: e.Id}); err != nil || len(e.Warnings) != 1 {
		t.Errorf("%v, %v", e, err)
	}
	got, err := c.GetFederation(ctx, &adminv1.NameRequest{Name: "partner.org"})
	if err != nil || got.Entries != 1 {
		t.Errorf("%v, %v", got, err)
	}
	del := &adminv1.DeleteFederationRequest{TrustDomain: "partner.org", DryRun: true}
	if d, err := c.DeleteFederation(ctx, del); err != nil || d.Entries != 1 || len(f.Federations()) != 1 {
		t.Errorf("dry run: %v, %v", d, err)
	}
	del.DryRun = false
	if _, err := c.DeleteFederation(ctx, del); err != nil || len(f.Federations()) != 0 {
		t.Error(err)
	}
	_, err = c.DeleteFederation(ctx, del)
	servertest.WantCode(t, err, codes.NotFound, "partner.org")
	servertest.Eventually(t, "the end is recorded", func() bool {
		return slices.ContainsFunc(w.Audit.Find(audit.FederationChange, audit.OK), func(e audit.Event) bool {
			return strings.Contains(fmt.Sprint(e.Details), "deleted")
		})
	})
	end, err := c.DescribeEndpoint(ctx, &adminv1.DescribeEndpointRequest{})
	if err != nil || end.EndpointId != "spiffe://example.org/countersign/bundle-endpoint" ||
		end.Profile != identity.ProfileSPIFFE || end.Bundle.RefreshHintSeconds != 300 ||
		len(end.Bundle.X509Authorities) != 1 {
		t.Errorf("%v, %v", end, err)
	}
	_, err = c.DescribeEndpoint(ctx, &adminv1.DescribeEndpointRequest{Profile: identity.ProfileWeb})
	servertest.WantCode(t, err, codes.FailedPrecondition, "https_web")
	if f.Changes.Load() == 0 || !f.Running.Load() {
		t.Error("the refresher does not run, or was not told")
	}
}

func TestFederationAdminRefuses(t *testing.T) {
	w, f := world.NewFederatedWorld(t)
	w.Start(t)
	c, ctx := federation(t, w), servertest.Context(t)
	if _, err := c.CreateFederation(ctx, world.PutRequest(t, "third.org")); err != nil {
		t.Fatal(err)
	}
	third := f.Federated("third.org")
	own := w.State.Bundle()
	for name, x := range map[string]struct {
		change func(*adminv1.PutFederationRequest)
		code   codes.Code
		says   string
	}{
		"the own trust domain": {func(r *adminv1.PutFederationRequest) {
			r.TrustDomain = "example.org"
		}, codes.InvalidArgument, "own trust domain"},
		"nothing": {func(r *adminv1.PutFederationRequest) {
			*r = adminv1.PutFederationRequest{}
		}, codes.InvalidArgument, "trust domain"},
		"plain HTTP": {
			func(r *adminv1.PutFederationRequest) { r.Url = "http://partner.org" }, codes.InvalidArgument, "https",
		},
		"a password": {func(r *adminv1.PutFederationRequest) {
			r.Url = "https://u:hunter2@partner.org"
		}, codes.InvalidArgument, "password"},
		"another's endpoint": {func(r *adminv1.PutFederationRequest) {
			r.EndpointId = "spiffe://other.org/x"
		}, codes.InvalidArgument, "endpoint ID"},
		"no bundle to know it by": {
			func(r *adminv1.PutFederationRequest) { r.Bundle = nil }, codes.InvalidArgument, "--bundle-file",
		},
		"an empty one": {func(r *adminv1.PutFederationRequest) {
			r.Bundle = &workloadv1.Bundle{TrustDomain: "partner.org"}
		}, codes.InvalidArgument, "X.509 authority"},
		"another trust domain's": {func(r *adminv1.PutFederationRequest) {
			r.Bundle.TrustDomain = "other.org"
		}, codes.InvalidArgument, `belongs to trust domain "other.org"`},
		"our own root": {func(r *adminv1.PutFederationRequest) {
			r.Bundle.X509Authorities = own.X509
		}, codes.FailedPrecondition, `also belongs to "example.org"`},
		"a third trust domain's root": {func(r *adminv1.PutFederationRequest) {
			r.Bundle.X509Authorities = third.X509
		}, codes.FailedPrecondition, `also belongs to "third.org"`},
		"a third one's JWT key": {func(r *adminv1.PutFederationRequest) {
			r.Bundle.JwtAuthorities[0].PublicKey = third.JWT["k"]
		}, codes.FailedPrecondition, `also belongs to "third.org"`},
		"a revision": {func(r *adminv1.PutFederationRequest) { r.Revision = 7 }, codes.InvalidArgument, "update"},
	} {
		r := world.PutRequest(t, "partner.org")
		x.change(r)
		_, err := c.CreateFederation(ctx, r)
		servertest.WantCode(t, err, x.code, x.says)
		w.WantNoSecrets(t, err, "hunter2")
		r.Revision = 0
		if _, err := c.UpdateFederation(ctx, r); err == nil {
			t.Errorf("%s: an update was taken", name)
		}
	}
	_, err := c.GetFederation(ctx, &adminv1.NameRequest{Name: "nobody.org"})
	servertest.WantCode(t, err, codes.NotFound, "nobody.org")
	_, err = c.RefreshFederation(ctx, &adminv1.NameRequest{Name: "nobody.org"})
	servertest.WantCode(t, err, codes.NotFound, "nobody.org")
	// Without an audit record, nothing changes.
	w.Audit.Set(func() { w.Audit.Down = servertest.ErrAuditDown })
	_, err = c.CreateFederation(ctx, world.PutRequest(t, "partner.org"))
	servertest.WantCode(t, err, codes.Unavailable)
	w.Audit.Set(func() { w.Audit.Down = nil })
	if len(f.Federations()) != 1 {
		t.Errorf("%d relationships", len(f.Federations()))
	}
}

// A member that serves no endpoint and federates with nobody has nobody to wait for, and says what to do about
// invitations.
func TestFederationOff(t *testing.T) {
	w := world.New(t).Start(t)
	c, ctx := federation(t, w), servertest.Context(t)
	if d := w.Services.Federations.PublishAhead(); d != 0 {
		t.Errorf("a new key must wait %v", d)
	}
	_, err := c.ListFederations(ctx, &adminv1.Empty{})
	servertest.WantCode(t, err, codes.Unavailable, "federation is not enabled")
	_, err = c.DescribeEndpoint(ctx, &adminv1.DescribeEndpointRequest{})
	servertest.WantCode(t, err, codes.FailedPrecondition, "public.listen")
}

// A partner's bundle is stored once, refused if invalid, and causes no write if unchanged.
func TestTakeFederated(t *testing.T) {
	w, f := world.NewFederatedWorld(t)
	w.Start(t)
	c, ctx := federation(t, w), servertest.Context(t)
	if _, err := c.CreateFederation(ctx, world.PutRequest(t, "partner.org")); err != nil {
		t.Fatal(err)
	}
	next := world.ForeignBundle(t, "partner.org", 5)
	f.Fetch = func(identity.Federation) (*identity.Bundle, error) { return next, nil }
	refresh := func() (*adminv1.FederationRelationship, error) {
		return c.RefreshFederation(ctx, &adminv1.NameRequest{Name: "partner.org"})
	}
	res, err := refresh()
	if err != nil || res.Sequence != 5 || res.Pinned || res.Status == nil || count(f) != 1 {
		t.Fatalf("%v, %v", res, err)
	}
	if taken := w.Audit.Find(audit.FederationTake, audit.Attempted); len(taken) != 1 ||
		!strings.Contains(fmt.Sprint(taken[0].Details), "sequence") {
		t.Errorf("audit: %+v", taken)
	}
	if _, err := refresh(); err != nil || count(f) != 1 {
		t.Errorf("the same again: %v, %d writes", err, count(f))
	}
	good := f.Federated("partner.org")
	for name, x := range map[string]struct {
		b    *identity.Bundle
		says string
	}{
		"back":        {world.ForeignBundle(t, "partner.org", 4), "sequence 4 is below 5"},
		"put back":    {world.ForeignBundle(t, "partner.org", 4), "it was restored from a snapshot"},
		"no sequence": {world.ForeignBundle(t, "partner.org", 0), "sequence 0 is below 5"},
		"our root":    {&identity.Bundle{Sequence: 9, X509: w.State.Bundle().X509}, `also belongs to "example.org"`},
		"our JWT key": {&identity.Bundle{Sequence: 9, JWT: w.State.Bundle().JWT}, `also belongs to "example.org"`},
		"ours under a new kid": {
			&identity.Bundle{Sequence: 9, JWT: renamed(w.State.Bundle().JWT)}, `also belongs to "example.org"`,
		},
	} {
		next = x.b
		_, err := refresh()
		servertest.WantCode(t, err, codes.FailedPrecondition, x.says)
		list, err := c.ListFederations(ctx, &adminv1.Empty{})
		if err != nil || !strings.Contains(list.Federations[0].Status.GetLastError(), x.says) {
			t.Errorf("%s: %v, %v", name, list, err)
		}
	}
	if count(f) != 1 || f.Federated("partner.org") != good {
		t.Errorf("%d writes", count(f))
	}
	// The keys change without the sequence: the bundle is stored with a warning.
	next = world.ForeignBundle(t, "partner.org", 5)
	if res, err := refresh(); err != nil || !strings.Contains(res.Status.Warning, "not its sequence") ||
		count(f) != 2 {
		t.Errorf("%v, %v", res, err)
	}
	// All revoked.
	next = &identity.Bundle{Sequence: 6}
	if res, err := refresh(); err != nil || res.X509Authorities+res.JwtAuthorities != 0 || res.Sequence != 6 {
		t.Errorf("%v, %v", res, err)
	}
	// Without an audit record, the bundle is not stored.
	next = world.ForeignBundle(t, "partner.org", 7)
	w.Audit.Set(func() { w.Audit.Down = servertest.ErrAuditDown })
	if _, err := w.Services.Federations.StoreBundle(ctx, f.Federations()[0], next); !errors.Is(err,
		identity.ErrUnavailable) ||
		f.Federated("partner.org").Sequence != 6 {
		t.Errorf("unrecorded: %v", err)
	}
	w.Audit.Set(func() { w.Audit.Down = nil })
}

func renamed(in map[string][]byte) map[string][]byte {
	out := map[string][]byte{}
	for kid, key := range in {
		out["x"+kid] = key
	}
	return out
}

// wantBundles is the next message, which must have bundles of exactly these trust domains beside the own.
func wantBundles(s *world.Syncer, want ...string) *nodev1.State_Bundles {
	s.T.Helper()
	m := s.Next()
	b := m.GetState().GetBundles()
	var got []string
	for _, f := range b.GetFederated() {
		got = append(got, f.TrustDomain)
	}
	if b == nil || b.Own == nil || !slices.Equal(got, want) {
		s.T.Fatalf("message %v: bundles of %q, want %q", m, got, want)
	}
	return b
}

// TestSyncFederation: an agent gets exactly the bundles that its workloads' entries federate with, and no message when
// another bundle changes.
func TestSyncFederation(t *testing.T) {
	w, f := world.NewFederatedWorld(t)
	w.Start(t)
	w.RegisterCluster(t)
	c, ctx := federation(t, w), servertest.Context(t)
	for _, td := range []string{"a.org", "b.org", "c.org"} {
		if _, err := c.CreateFederation(ctx, world.PutRequest(t, td)); err != nil {
			t.Fatal(err)
		}
	}
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	s := w.Sync(t, conn)
	_, other := w.Agent(t, "a2", "node-2")
	idle := w.Sync(t, w.Dial(t, other))
	put := func(td string, sequence uint64) {
		t.Helper()
		i := slices.IndexFunc(f.Federations(), func(x identity.Federation) bool { return x.TrustDomain == td })
		if _, err := w.Services.Federations.StoreBundle(ctx, f.Federations()[i], world.ForeignBundle(t, td,
			sequence)); err != nil {
			t.Fatal(err)
		}
	}
	issue := func(ns string) *workloadv1.IssueX509Response {
		t.Helper()
		_, pub := servertest.NewKey(t)
		resp, err := workloadv1.NewWorkloadClient(conn).IssueX509(ctx, &workloadv1.IssueX509Request{
			Requests: []*workloadv1.X509Request{
				{Evidence: &workloadv1.Evidence{Token: w.PodToken(t, world.Pod{Namespace: ns})}, PublicKey: pub},
			},
		})
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
	put("a.org", 4)
	w.WantNothing(s) // it federates with nobody

	e := w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/prod",
		FederatesWith: []string{"a.org", "nobody.org"},
	})
	resp := issue("prod")
	if len(resp.Federated) != 1 || resp.Federated[0].TrustDomain != "a.org" || resp.Federated[0].Sequence != 4 {
		t.Fatalf("the answer brings %v", resp.Federated)
	}
	s.Watch(world.Watched(1, resp.Results[0]))
	if b := wantBundles(s, "a.org"); !slices.Equal(b.FederatesWith, []string{"a.org", "nobody.org"}) {
		t.Errorf("it is told of %q", b.FederatesWith)
	}
	w.WantNothing(s) // the member has noted by then what it has sent
	if again := issue("prod"); len(again.Federated) != 0 {
		t.Errorf("what the stream has was sent again: %v", again.Federated)
	}
	s.Watch(world.Watched(1, resp.Results[0])) // issued anew: nothing to send
	w.WantNothing(s)

	put("a.org", 5)
	if b := wantBundles(s, "a.org"); b.Federated[0].Sequence != 5 {
		t.Errorf("sequence %d", b.Federated[0].Sequence)
	}
	put("b.org", 4)
	w.WantNothing(s)

	// A second workload with another entry, and the first one's entry changed.
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:dev"}, SpiffeId: "spiffe://example.org/dev", FederatesWith: []string{"b.org"},
	})
	resp = issue("dev")
	if len(resp.Federated) != 1 || resp.Federated[0].TrustDomain != "b.org" {
		t.Fatalf("the answer brings %v", resp.Federated)
	}
	s.Watch(world.Watched(2, resp.Results[0]))
	wantBundles(s, "a.org", "b.org")
	e.FederatesWith, e.Revision = []string{"c.org"}, 0
	if _, err := w.Admin(t).UpdateEntry(ctx, e); err != nil {
		t.Fatal(err)
	}
	// A recently granted bundle stays for the SVID in transit. The entry's new bundle arrives at once.
	var last *nodev1.State_Bundles
	for told := false; last == nil || !told; {
		m := s.Next()
		told = told || slices.Contains(m.GetChanged().GetHandles(), 1)
		if b := m.GetState().GetBundles(); b != nil {
			last = b
		}
	}
	if !slices.ContainsFunc(last.Federated, func(b *workloadv1.Bundle) bool { return b.TrustDomain == "c.org" }) {
		t.Errorf("bundles %v", last.Federated)
	}
	// The relationship ends: its bundle is gone at once.
	if _, err := c.DeleteFederation(ctx, &adminv1.DeleteFederationRequest{TrustDomain: "c.org"}); err != nil {
		t.Fatal(err)
	}
	ended := s.Next().GetState().GetBundles()
	if !slices.Contains(ended.GetFederatesWith(), "c.org") {
		t.Errorf("the end of a relationship is not told: %v", ended)
	}
	for _, b := range ended.GetFederated() {
		if b.TrustDomain == "c.org" {
			t.Error("a bundle of a relationship that has ended")
		}
	}
	w.Ahead.Store(int64(2 * push.GrantedFor)) // no SVID is in transit any more
	put("b.org", 5)
	wantBundles(s, "b.org")
	// The workload that federates is gone, and its bundle with it.
	s.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Unset: []uint64{1}}}})
	wantBundles(s, "b.org")
	s.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Unset: []uint64{2}}}})
	wantBundles(s)
	put("b.org", 6)
	w.WantNothing(s)
	for len(idle.Got) > 0 {
		if m := idle.Next(); m.GetState().GetBundles() != nil {
			t.Errorf("an agent that federates with nobody got %v", m)
		}
	}
}

// Members reject a federated trust domain's SVIDs, whatever their path. Only workloads get its bundle.
func TestFederatedSVIDIsAStranger(t *testing.T) {
	w, f := world.NewFederatedWorld(t)
	w.Start(t)
	key, _ := servertest.NewKey(t)
	root := &x509.Certificate{
		SerialNumber: big.NewInt(1), IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, root, root, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	req := world.PutRequest(t, "partner.org")
	req.Bundle.X509Authorities = [][]byte{der}
	if _, err := federation(t, w).CreateFederation(servertest.Context(t), req); err != nil ||
		f.Federated("partner.org") == nil {
		t.Fatal(err)
	}
	parent, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{
		"spiffe://partner.org/web", "spiffe://partner.org/countersign/member/m1",
		"spiffe://partner.org/countersign/agent/join/x", "spiffe://example.org/countersign/member/m1",
		"spiffe://example.org/web",
	} {
		u, err := url.Parse(id)
		if err != nil {
			t.Fatal(err)
		}
		leaf := &x509.Certificate{
			SerialNumber: big.NewInt(2), URIs: []*url.URL{u}, KeyUsage: x509.KeyUsageDigitalSignature,
			NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		}
		cert, err := x509.CreateCertificate(rand.Reader, leaf, parent, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}
		conn := w.Dial(t, &tls.Certificate{Certificate: [][]byte{cert}, PrivateKey: key})
		if _, err := memberv1.NewMemberClient(conn).Keyring(servertest.Context(t),
			&memberv1.KeyringRequest{}); status.Code(err) != codes.Unavailable {
			t.Errorf("%s got through the handshake: %v", id, err)
		}
	}
	_, err = memberv1.NewMemberClient(w.Dial(t, w.Certificate(t, "/web"))).Keyring(servertest.Context(t),
		&memberv1.KeyringRequest{})
	servertest.WantCode(t, err, codes.PermissionDenied) // one of ours gets as far as that
}

// A pod without an agent has no stream: its answer brings the bundles.
func TestGuestGetsFederatedBundles(t *testing.T) {
	w, _ := world.NewFederatedWorld(t)
	w.Start(t)
	w.RegisterCluster(t)
	if _, err := federation(t, w).CreateFederation(servertest.Context(t), world.PutRequest(t, "a.org")); err != nil {
		t.Fatal(err)
	}
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/prod", FederatesWith: []string{"a.org"},
	})
	for ns, want := range map[string]int{"prod": 1, "dev": 0} {
		_, pub := servertest.NewKey(t)
		resp, err := workloadv1.NewWorkloadClient(w.Dial(t, nil)).IssueX509(servertest.Context(t),
			&workloadv1.IssueX509Request{
				Requests: []*workloadv1.X509Request{
					{Evidence: &workloadv1.Evidence{Token: w.PodToken(t, world.Pod{Namespace: ns})}, PublicKey: pub},
				},
			})
		if err != nil || len(resp.Federated) != want {
			t.Errorf("%s: %v, %v", ns, resp.GetFederated(), err)
		}
	}
}

// A follower shows the leader's status and forwards a refresh to it.
func TestFederationFromAnotherMember(t *testing.T) {
	leads, f := world.NewFederatedWorld(t)
	leads.Start(t)
	ctx := servertest.Context(t)
	f.Fetch = func(identity.Federation) (*identity.Bundle, error) {
		return nil, fmt.Errorf("%w: it is away", identity.ErrUnavailable)
	}
	if _, err := federation(t, leads).CreateFederation(ctx, world.PutRequest(t, "partner.org")); err != nil {
		t.Fatal(err)
	}
	var leaderDown atomic.Bool
	follows, g := world.NewFederatedWorld(t, func(c *server.Config) {
		c.Cluster.Members = func() []peers.MemberStatus {
			return []peers.MemberStatus{
				{ID: "m1", Address: "x:1", Voter: true}, {ID: "m2", Address: "y:1", Voter: true, Leader: true},
			}
		}
		c.Federation.DialMember = func(_ context.Context, m identity.Member) (*grpc.ClientConn, error) {
			if m.ID != "m2" || m.Address != "y:1" {
				t.Errorf("asked %+v", m)
			}
			if leaderDown.Load() {
				return nil, errors.New("nobody is there")
			}
			return leads.Dial(t, leads.Certificate(t, "/countersign/member/m1")), nil
		}
	})
	follows.Start(t)
	g.Keep(f.Federations()[0])
	c := federation(t, follows)
	_, err := c.RefreshFederation(ctx, &adminv1.NameRequest{Name: "partner.org"})
	servertest.WantCode(t, err, codes.Unavailable, "it is away")
	list, err := c.ListFederations(ctx, &adminv1.Empty{})
	if err != nil || list.Federations[0].Status.GetLastError() == "" || list.Federations[0].Status.Failures != 1 {
		t.Errorf("%v, %v", list, err)
	}
	// A follower's status names a partner that fails again and again.
	f.Mu.Lock()
	f.Statuses["partner.org"] = identity.FederationStatus{
		Failures: federations.ToleratedFailures, LastError: "it is away",
	}
	f.Mu.Unlock()
	st, err := follows.Admin(t).Status(ctx, &adminv1.Empty{})
	if err != nil || !strings.Contains(strings.Join(st.Degraded, "\n"), "countersign federation show partner.org") {
		t.Errorf("%v, %v", st, err)
	}
	// It is for members only, and only the one that leads answers.
	for who, cert := range map[string]*tls.Certificate{
		"guest": nil, "workload": leads.Certificate(t, "/ns/prod/sa/web"),
		"former member": leads.Certificate(t, "/countersign/agent/x"),
	} {
		if _, err := memberv1.NewRefreshingClient(leads.Dial(t, cert)).State(ctx,
			&memberv1.RefreshStateRequest{}); err == nil {
			t.Errorf("%s was answered", who)
		}
	}
	_, err = memberv1.NewRefreshingClient(follows.Dial(t, follows.Certificate(t, "/countersign/member/m1"))).State(ctx,
		&memberv1.RefreshStateRequest{})
	servertest.WantCode(t, err, codes.Unavailable, "is not the leader")
	// If the leader does not answer, the listing says so and shows the rest.
	leaderDown.Store(true)
	list, err = c.ListFederations(ctx, &adminv1.Empty{})
	if err != nil || !strings.Contains(list.Federations[0].StatusUnknownBecause, "nobody is there") ||
		list.Federations[0].Sequence != 3 {
		t.Errorf("%v, %v", list, err)
	}
}

// TestConformance20PublishedBeforeItSigns: a new key is published for three refresh hints before it signs (SPIFFE
// Federation, section 4.1).
func TestConformance20PublishedBeforeItSigns(t *testing.T) {
	for _, endpoint := range []bool{true, false} { // without an endpoint, there is a partner
		for _, kind := range []string{"x509", "jwt"} {
			now := time.Now()
			w, f := world.NewFederatedWorld(t, func(c *server.Config) {
				c.Now = func() time.Time { return now }
				c.Authority.Rotating.Enabled, c.Federation.RefreshHint = true, 2*time.Minute
				if !endpoint {
					c.Federation.Endpoints = nil
				}
			})
			if !endpoint {
				f.Keep(identity.Federation{TrustDomain: "partner.org"})
			}
			trust := w.Services.Authority
			w.State.Must(trust.EnsureAuthorities(t.Context()))
			w.State.Must(servertest.ErrOf(trust.PrepareAuthority(t.Context(), &adminv1.AuthorityRequest{Kind: kind})))
			gateAfter := func(d time.Duration) *adminv1.Gate {
				now = now.Add(d)
				resp, err := trust.ActivateAuthority(t.Context(), &adminv1.AuthorityRequest{Kind: kind, DryRun: true})
				w.State.Must(err)
				return resp.Gate
			}
			if g := gateAfter(6*time.Minute - time.Second); g.Open || len(g.Waiting) != 1 ||
				g.Waiting[0].Name != "publishing" {
				t.Errorf("endpoint %t, %s: a second before: %v", endpoint, kind, g)
			}
			if g := gateAfter(time.Second); !g.Open || g.Ready != g.Total {
				t.Errorf("endpoint %t, %s: %v", endpoint, kind, g)
			}
		}
	}
}
