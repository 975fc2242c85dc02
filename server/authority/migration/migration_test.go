package migration

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/internal/testing/spiretest"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

// world is a member and a stand-in for SPIRE. The test runs the leader's rounds itself.
type world struct {
	*servertest.Member
	*leader
	t      *testing.T
	spire  *spiretest.Server
	agents []identity.Agent
	// what the members answer about the X.509 authorities
	answers  presence.Result
	accounts []livesvids.AccountUse
	silent   []string
}

func newWorld(t *testing.T) *world {
	w := &world{Member: servertest.NewMember(t).WithAuthorities(), t: t, spire: spiretest.New(t, "example.org")}
	w.newLeader()
	return w
}

// newLeader forgets all that is not stored.
func (w *world) newLeader() {
	w.leader = &leader{Service: New(Config{
		Self: w.Self, Store: w.State, CA: w.CA, Record: w.RPC.Record,
		KnownTime: func(context.Context) (time.Time, error) { return w.Now, nil },
		Agents:    func() []identity.Agent { return w.agents },
		Census:    func(context.Context, identity.AuthorityKind, string) presence.Result { return w.answers },
		ACME: func(context.Context, string, time.Time) ([]livesvids.AccountUse, []string) {
			return w.accounts, w.silent
		},
	})}
	w.examineTime = time.Minute
}

func (w *world) request() *adminv1.StartMigrationRequest {
	req := &adminv1.StartMigrationRequest{Address: w.spire.Address, SyncTime: durationpb.New(time.Hour)}
	req.Svid, req.Key, req.Bundle = w.spire.Mint(identity.MigrationPath)
	return req
}

// start begins a migration, and lets SPIRE's agents sync.
func (w *world) start() *world {
	w.t.Helper()
	w.State.Must(servertest.ErrOf(w.StartMigration(w.t.Context(), w.request())))
	w.Now = w.Now.Add(startGrace)
	w.State.Must(w.rounds())
	w.passSyncTime()
	return w
}

// rounds runs the leader's loop until it has nothing left to do, or fails.
func (w *world) rounds() error {
	w.listedAt = time.Time{}
	for range 5 {
		if _, err := w.round(w.t.Context()); err != nil {
			return err
		}
	}
	return nil
}

func (w *world) passSyncTime() {
	w.t.Helper()
	for digest, since := range w.served {
		w.served[digest] = since.Add(-time.Hour)
	}
	w.State.Must(w.rounds())
}

func (w *world) get() *adminv1.Migration {
	w.t.Helper()
	m, err := w.GetMigration(w.t.Context(), nil)
	w.State.Must(err)
	return m
}

// trusts checks whose roots and JWT keys workloads get besides ours, and that our own verifiers get none of them.
func (w *world) trusts(want ...*spiretest.Authority) {
	w.t.Helper()
	own, both := w.State.Bundle(), w.State.WorkloadBundle()
	if len(both.X509)-len(own.X509) != len(want) || len(both.JWT)-len(own.JWT) != len(want) {
		w.t.Fatalf("workloads get %d roots and %d JWT keys, with %d and %d of ours: want %d more",
			len(both.X509), len(both.JWT), len(own.X509), len(own.JWT), len(want))
	}
	for _, a := range want {
		is := func(der []byte) bool { return bytes.Equal(der, a.Root.Raw) }
		if !slices.ContainsFunc(both.X509, is) || both.JWT[a.KeyID] == nil ||
			slices.ContainsFunc(own.X509, is) || own.JWT[a.KeyID] != nil {
			w.t.Fatalf("authority %s is not for workloads, and for them alone", a.KeyID)
		}
	}
}

// spireHas returns how often an authority's key is in SPIRE's bundle.
func (w *world) spireHas(a identity.Authority) (n int) {
	w.spire.Edit(func(s *spiretest.State) {
		for _, r := range s.Bundle.X509Authorities {
			if bytes.Equal(r.Asn1, a.Cert) {
				n++
			}
		}
		for _, k := range s.Bundle.JwtAuthorities { // SPIRE would prune a key without an expiry
			if k.KeyId == a.ID && bytes.Equal(k.PublicKey, a.PublicKey) && k.ExpiresAt == a.NotAfter.Unix() {
				n++
			}
		}
	})
	return n
}

func (w *world) prepare(kind identity.AuthorityKind) identity.Authority {
	w.t.Helper()
	a, key, err := ca.NewX509Authority(w.TD, identity.P256, 48*time.Hour, w.Now)
	if kind == identity.AuthorityJWT {
		a, key, err = ca.NewJWTAuthority(identity.P256, 48*time.Hour, w.Now)
	}
	w.State.Must(err)
	a.State = identity.AuthorityPrepared
	a.SealedKey, _ = servertest.FakeSeal(key, identity.AuthorityAD(w.TD, a.Kind, a.ID))
	a, err = w.State.PrepareAuthority(w.t.Context(), w.Now, a)
	w.State.Must(err)
	return a
}

func (w *world) findings() (text string) {
	var x checks.Report
	w.Examine(w.t.Context(), &x)
	for _, f := range x.Findings {
		text += f.Severity + ": " + f.What + "\n"
	}
	return text
}

func wantError(t *testing.T, err, kind error, text string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), text) {
		t.Fatalf("got %v, want %v with %q", err, kind, text)
	}
}

var kinds = []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT}

func TestStart(t *testing.T) {
	w := newWorld(t)
	req, sequence := w.request(), w.State.Bundle().Sequence
	key := string(req.Key)
	m, err := w.StartMigration(t.Context(), req)
	if err != nil || m.Ready || m.Phase != "active" || w.State.Bundle().Sequence != sequence+1 {
		t.Fatalf("%v, %v", m, err)
	}
	w.trusts(w.spire.Active())
	if w.start(); !w.get().Ready {
		t.Errorf("not ready: %v", w.get())
	}
	for _, kind := range kinds {
		if n := w.spireHas(w.Active(kind)); n != 1 {
			t.Errorf("after two starts, SPIRE has our %s key %d times", kind, n)
		}
	}
	revision := w.State.Revision()
	if w.State.Must(w.rounds()); w.State.Revision() != revision {
		t.Error("a round without a change writes")
	}
	if len(w.Audit.Find(audit.MigrationSVID, audit.OK)) != 1 ||
		len(w.Audit.Find(audit.MigrationChange, audit.Attempted)) == 0 ||
		strings.Contains(w.Audit.Text(), strings.Split(key, "\n")[1]) {
		t.Errorf("audit log: %s", w.Audit.Text())
	}
	if got := w.findings(); !strings.HasPrefix(got, "notice: a migration is under way") {
		t.Error(got)
	}
	w.answers.Parties = map[string]livesvids.Party{
		"current": {Connected: true, Version: w.Self.Version, Sequence: sequence + 1},
		"older":   {Connected: true, Version: "0.1"},
		"slow":    {Connected: true, Version: w.Self.Version, Sequence: sequence},
	}
	if notes := w.get().Notes; len(notes) != 2 ||
		!strings.Contains(notes[0], "1 agent runs a different version than this member, such as older") ||
		!strings.Contains(notes[1], "1 agent has not acknowledged the current bundle yet, such as slow") {
		t.Error(notes)
	}
}

func TestStartRefused(t *testing.T) {
	type request = adminv1.StartMigrationRequest
	shows := func(w *world, c *tls.Certificate) { w.spire.Edit(func(s *spiretest.State) { s.Shows = c }) }
	for want, edit := range map[string]func(*world, *request){
		`SPIRE has the trust domain "other.org"`: func(w *world, r *request) {
			r.Svid, r.Key, r.Bundle = spiretest.New(t, "other.org").Mint(identity.MigrationPath)
		},
		"is for [spiffe://other.org/spire/server]": func(_ *world, r *request) {
			r.Address = spiretest.New(t, "other.org").Address
		},
		"any known SPIRE root": func(_ *world, r *request) {
			r.Address = spiretest.New(t, "example.org").Address
		},
		"is for [spiffe://example.org/web]": func(w *world, _ *request) { shows(w, w.spire.Active().SVID("/web")) },
		"wrong ID (spiffe://example.org/web)": func(w *world, r *request) {
			r.Svid, r.Key, _ = w.spire.Mint("/web")
		},
		"as an admin": func(w *world, _ *request) {
			w.spire.Edit(func(s *spiretest.State) { s.Entries = nil })
		},
		"calling SPIRE":      func(w *world, _ *request) { w.spire.Edit(func(s *spiretest.State) { s.Down = true }) },
		"expired at":         func(w *world, _ *request) { w.Now = w.Now.Add(2 * spiretest.SVIDTTL) },
		"reading the SVID":   func(_ *world, r *request) { r.Svid = r.Svid[:100] },
		"no SPIRE root cert": func(_ *world, r *request) { r.Bundle = nil },
		"must be HOST:PORT":  func(_ *world, r *request) { r.Address = "https://" + r.Address },
		"the sync time 0s":   func(_ *world, r *request) { r.SyncTime = durationpb.New(0) },
		"not a valid SPIFFE": func(_ *world, r *request) { r.AdminIds = []string{"admin"} },
	} {
		w := newWorld(t)
		req := w.request()
		edit(w, req)
		if _, err := w.StartMigration(t.Context(), req); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
		if w.State.Migration() != nil || w.spireHas(w.Active(identity.AuthorityX509)) > 0 {
			t.Errorf("%s: something has changed", want)
		}
	}
}

// A start that ends between its two writes says what to do, and that works.
func TestStartInterrupted(t *testing.T) {
	w := newWorld(t)
	w.spire.Edit(func(s *spiretest.State) { s.FailAppend = true })
	wantError(t, servertest.ErrOf(w.StartMigration(t.Context(), w.request())), identity.ErrPrecondition, "Repeat")
	w.spire.Edit(func(s *spiretest.State) { s.FailAppend = false })
	w.newLeader()
	if m := w.get(); m.Ready || !strings.Contains(m.Problem, `Repeat "countersign migrate spire start"`) {
		t.Fatal(m)
	}
	if m := w.start().get(); !m.Ready || m.Problem != "" {
		t.Fatal(m)
	}
}

func TestFollowsSPIRE(t *testing.T) {
	w := newWorld(t).start()
	first := w.spire.Active()
	var next *spiretest.Authority
	step := func(edit func(*spiretest.State)) error { w.spire.Edit(edit); return w.rounds() }
	w.spire.Edit(func(s *spiretest.State) { next = s.Prepare() })
	if w.get().Ready {
		t.Error("ready without SPIRE's new key")
	}
	w.State.Must(w.rounds())
	w.trusts(first, next)

	// Workloads trust a tainted root until it is revoked, but whoever has its key cannot pose as the server.
	w.State.Must(step(func(s *spiretest.State) { s.Active, s.Bundle.X509Authorities[0].Tainted = next, true }))
	w.trusts(first, next)
	wantError(t, step(func(s *spiretest.State) { s.Shows = first.SVID(serverPath) }), errCall, "known SPIRE root")

	// Nor can a certificate under our own root, although SPIRE's bundle has that.
	key, _ := servertest.NewKey(t)
	id := spiffeid.RequireFromPath(w.TD, serverPath)
	p, err := w.CA.PrepareX509(identity.Issuance{ID: id, PublicKey: key.Public()})
	w.State.Must(err)
	svid, err := p.Issue()
	w.State.Must(err)
	ours := &tls.Certificate{Certificate: svid.Chain, PrivateKey: key}
	wantError(t, step(func(s *spiretest.State) { s.Shows = ours }), errCall, "known SPIRE root")
	w.trusts(first, next)

	// Revocations are followed even if SPIRE no longer accepts us.
	wantError(t, step(func(s *spiretest.State) { s.Shows, s.Entries = nil, nil; s.Revoke(first) }),
		identity.ErrPrecondition, "as an admin")
	w.trusts(next)
	if got := w.findings(); !strings.HasPrefix(got, "warning: cannot exchange keys") {
		t.Error(got)
	}
}

func TestIgnoresUselessKeys(t *testing.T) {
	w := newWorld(t).start()
	own := w.Active(identity.AuthorityJWT)
	w.spire.Edit(func(s *spiretest.State) {
		stranger := spiretest.NewAuthority("example.org", identity.Organization).Root
		for _, der := range [][]byte{
			stranger.Raw, servertest.RootUntil(t, time.Now().Add(-time.Hour)), s.Active.SVID("/leaf").Leaf.Raw, {1, 2},
		} {
			s.Bundle.X509Authorities = append(s.Bundle.X509Authorities, &types.X509Certificate{Asn1: der})
		}
		s.Bundle.JwtAuthorities = append(s.Bundle.JwtAuthorities,
			&types.JWTKey{KeyId: own.ID, PublicKey: stranger.RawSubjectPublicKeyInfo},
			&types.JWTKey{KeyId: "damaged", PublicKey: []byte{1}},
			&types.JWTKey{KeyId: "expired", PublicKey: stranger.RawSubjectPublicKeyInfo, ExpiresAt: 1})
	})
	w.State.Must(w.rounds())
	w.trusts(w.spire.Active())

	w.spire.Edit(func(s *spiretest.State) {
		for range identity.MaxSPIREKeys {
			s.Prepare()
		}
	})
	wantError(t, w.rounds(), identity.ErrInvalid, "256 keys of each kind")
	w.trusts(w.spire.Active())
}

func TestOurRotation(t *testing.T) {
	for _, kind := range kinds {
		w := newWorld(t).start()
		old, fresh := w.Active(kind), w.prepare(kind)
		waits := func(when string, want bool) {
			t.Helper()
			if got := w.Lacks(&fresh); (got != "") != want {
				t.Fatalf("%s, %s: the gate says %q", kind, when, got)
			}
		}
		waits("at first", true)
		if w.State.Must(w.rounds()); w.spireHas(fresh) != 1 {
			t.Fatalf("SPIRE has the prepared %s key %d times", kind, w.spireHas(fresh))
		}
		waits("before its agents have synced", true)

		// The time before an outage does not count.
		for digest := range w.served {
			w.served[digest] = time.Now().Add(-2 * time.Hour)
		}
		w.spire.Edit(func(s *spiretest.State) { s.Down = true })
		wantError(t, w.rounds(), errCall, w.spire.Address)
		w.trusts(w.spire.Active())
		w.spire.Edit(func(s *spiretest.State) { s.Down = false })
		w.State.Must(w.rounds())
		waits("after an outage", true)

		w.newLeader()
		w.State.Must(w.rounds())
		w.passSyncTime()
		waits("in the end", false)

		// The old key stays in SPIRE's bundle. It does not come back from there, not even in a later migration.
		w.State.Must(w.State.ActivateAuthority(t.Context(), w.Now, kind, fresh.ID, false))
		w.State.Must(w.State.TaintAuthority(t.Context(), w.Now, kind, old.ID, time.Second, true))
		w.State.Must(w.State.RevokeAuthority(t.Context(), w.Now, kind, old.ID))
		w.State.Must(w.rounds())
		w.trusts(w.spire.Active())
		w.State.Must(servertest.ErrOf(w.AbortMigration(t.Context(), &adminv1.EndMigrationRequest{})))
		w.start().trusts(w.spire.Active())
		if got := w.findings(); w.spireHas(old) != 1 || !strings.Contains(got, "error: authority "+old.ID) {
			t.Errorf("%s: %s", kind, got)
		}
	}
}

// After a compromise our new root signs before SPIRE has it. The leader's earlier SVID still appends it.
func TestRootThatDidNotWait(t *testing.T) {
	w := newWorld(t).start()
	fresh := w.prepare(identity.AuthorityX509)
	w.State.Must(w.State.ActivateAuthority(t.Context(), w.Now, fresh.Kind, fresh.ID, false))
	w.State.Must(w.CA.SetAuthorities(w.State.Authorities(), servertest.FakeOpen))
	w.State.Must(w.rounds())
	if w.passSyncTime(); w.spireHas(fresh) != 1 || !w.get().Ready || w.authority != fresh.ID {
		t.Error(w.get(), w.authority)
	}
}

// A JWT key of a cluster below is no authority here, so only the record of given keys keeps it from coming back.
func TestWithdrawnKeyStaysOut(t *testing.T) {
	w := newWorld(t).start()
	_, public := servertest.NewKey(t)
	below := identity.Foreign{
		Source: "spiffe://example.org/below",
		JWT:    []identity.JWTKey{{ID: "below", PublicKey: public, NotAfter: w.Now.Add(time.Hour)}},
	}
	w.State.Must(w.State.PutForeign(t.Context(), below))
	w.State.Must(w.rounds())
	if w.spireHas(identity.Authority{ID: "below", PublicKey: public, NotAfter: below.JWT[0].NotAfter}) != 1 {
		t.Fatal("SPIRE lacks the key")
	}
	w.State.Must(w.State.PutForeign(t.Context(), identity.Foreign{Source: below.Source}))
	w.State.Must(w.rounds())
	w.trusts(w.spire.Active())
}

// below returns an authority that an upstream has signed.
func (w *world) below() identity.Authority {
	w.t.Helper()
	up := servertest.NewUpstream(w.t)
	up.Now = time.Now
	a, key, err := ca.NewX509AuthorityUnder(w.t.Context(), w.TD, identity.P256, up, nil, 48*time.Hour, time.Now)
	w.State.Must(err)
	a.State = identity.AuthorityPrepared
	a.SealedKey, _ = servertest.FakeSeal(key, identity.AuthorityAD(w.TD, a.Kind, a.ID))
	return a
}

// A migration and an upstream exclude each other, whichever comes first, and whether or not SPIRE has that root.
func TestNoUpstream(t *testing.T) {
	ctx := t.Context()
	roots := func(w *world, ders ...[]byte) error {
		return w.State.PutForeign(ctx, identity.Foreign{Source: identity.SourceUpstream, X509: ders})
	}
	for name, add := range map[string]func(*world) error{
		"SPIRE's root": func(w *world) error { return roots(w, w.spire.Active().Root.Raw) },
		"another root": func(w *world) error { return roots(w, servertest.RootUntil(t, w.Now.Add(time.Hour))) },
		"a root with our name": func(w *world) error {
			return roots(w, spiretest.NewAuthority("example.org", identity.Organization).Root.Raw)
		},
		"an authority": func(w *world) error {
			return servertest.ErrOf(w.State.PrepareAuthority(ctx, w.Now, w.below()))
		},
	} {
		w := newWorld(t)
		w.State.Must(add(w))
		wantError(t, servertest.ErrOf(w.StartMigration(ctx, w.request())), identity.ErrPrecondition, "its own root")
		// The upstream may also arrive while a start is talking to SPIRE.
		wantError(t, w.put(ctx, &identity.Migration{Phase: identity.MigrationActive}), identity.ErrPrecondition,
			"Remove ca.upstream")
		if w.State.Migration() != nil || w.spireHas(w.Active(identity.AuthorityJWT)) > 0 {
			t.Errorf("%s: something has changed", name)
		}

		w = newWorld(t).start()
		wantError(t, add(w), identity.ErrPrecondition, "Remove ca.upstream")
		if w.State.Must(roots(w)); len(w.State.Bundle().X509) != 1 {
			t.Errorf("%s is in the bundle", name)
		}
		w.State.Must(servertest.ErrOf(w.FinishMigration(ctx, &adminv1.EndMigrationRequest{Force: true})))
		w.State.Must(add(w))
	}
}

// A cluster that has left its upstream can migrate once the last authority below it is revoked.
func TestFormerUpstream(t *testing.T) {
	w, ctx := newWorld(t), t.Context()
	own := w.Active(identity.AuthorityX509)
	old, err := w.State.PrepareAuthority(ctx, w.Now, w.below())
	w.State.Must(errors.Join(err, w.State.ActivateAuthority(ctx, w.Now, old.Kind, old.ID, false),
		w.State.ActivateAuthority(ctx, w.Now, own.Kind, own.ID, true)))
	wantError(t, servertest.ErrOf(w.StartMigration(ctx, w.request())), identity.ErrPrecondition, "its own root")
	w.State.Must(w.State.RevokeAuthority(ctx, w.Now, old.Kind, old.ID))
	w.start().trusts(w.spire.Active())
}

// Waiting for the keys costs SPIRE the same, however many agents and entries it has.
func TestKeysOnly(t *testing.T) {
	w := newWorld(t).start()
	w.spire.Edit(func(s *spiretest.State) { s.EntryLists = 0 })
	lists := func() (n int) {
		w.spire.Edit(func(s *spiretest.State) { n = s.EntryLists })
		return n
	}
	m, err := w.GetMigration(t.Context(), &adminv1.GetMigrationRequest{KeysOnly: true})
	if err != nil || !m.Ready || len(m.FinishWaitsFor) == 0 || lists() > 0 {
		t.Errorf("%v, %v, after %d lists", m, err, lists())
	}
	if !w.get().Ready || lists() == 0 {
		t.Error("the whole status lists no entries")
	}
	w.spire.Edit(func(s *spiretest.State) { s.Entries = nil })
	m, err = w.GetMigration(t.Context(), &adminv1.GetMigrationRequest{KeysOnly: true})
	if err != nil || m.Ready || !strings.Contains(m.Problem, "as an admin") {
		t.Errorf("%v, %v", m, err)
	}
}

func TestFinish(t *testing.T) {
	w := newWorld(t)
	finish := func() error { return servertest.ErrOf(w.FinishMigration(t.Context(), &adminv1.EndMigrationRequest{})) }
	refused := func(text string) { t.Helper(); wantError(t, finish(), identity.ErrPrecondition, text) }
	refused("no migration")
	var nested *types.Entry
	w.spire.Edit(func(s *spiretest.State) {
		later := w.Now.Add(time.Hour).Unix()
		s.Agents = []*types.Agent{
			{Id: s.ID("/spire/agent/banned"), Banned: true, X509SvidExpiresAt: later},
			{Id: s.ID("/spire/agent/expired"), X509SvidExpiresAt: w.Now.Unix() - 1},
			{Id: s.ID("/spire/agent/live"), X509SvidExpiresAt: later},
		}
		nested = &types.Entry{SpiffeId: s.ID("/nested"), Downstream: true, JwtSvidTtl: 5 * 3600}
		s.Entries = append(s.Entries, nested)
	})
	if m := w.start().get(); m.SpireAgentCount != 1 || m.SvidsValidUntil != nil || len(m.FinishWaitsFor) != 2 ||
		!slices.Equal(m.RefusedIds, []string{"spiffe://example.org/nested"}) {
		t.Fatal(m)
	}
	refused("such as spiffe://example.org/spire/agent/live")
	w.spire.Edit(func(s *spiretest.State) { s.Agents = s.Agents[:2] })
	refused("downstream entry")
	w.spire.Edit(func(s *spiretest.State) { s.Entries = s.Entries[:1] })
	until := w.Now.Add(5 * time.Hour) // the deleted entry still counts
	refused("valid until " + until.UTC().Format(time.RFC3339))

	// An agent that comes back starts the wait again.
	w.spire.Edit(func(s *spiretest.State) { s.Agents[0].Banned = false })
	if w.State.Must(w.rounds()); !w.State.Migration().UnusedSince.IsZero() {
		t.Fatal("SPIRE counts as unused")
	}
	w.spire.Edit(func(s *spiretest.State) { s.Agents = nil })
	w.State.Must(w.rounds())
	m := *w.State.Migration()
	m.UnusedSince = m.UnusedSince.Add(-5 * time.Hour)
	w.State.Must(w.State.PutMigration(t.Context(), m))

	w.spire.Edit(func(s *spiretest.State) { s.Down = true })
	refused("--force")
	w.trusts(w.spire.Active())
	w.spire.Edit(func(s *spiretest.State) { s.Down = false })
	w.State.Must(errors.Join(finish(), finish(), w.rounds()))
	if w.trusts(); w.get().Phase != "finished" || w.findings() != "" {
		t.Error(w.get(), w.findings())
	}
}

func TestFinishWithoutSPIRE(t *testing.T) {
	w := newWorld(t).start()
	w.spire.Edit(func(s *spiretest.State) { s.Down = true })
	w.State.Must(servertest.ErrOf(w.FinishMigration(t.Context(), &adminv1.EndMigrationRequest{Force: true})))
	w.trusts()
}

func TestAbort(t *testing.T) {
	w := newWorld(t).start()
	w.agents = []identity.Agent{{ID: "spiffe://example.org/countersign/agent/a"}}
	_, err := w.AbortMigration(t.Context(), &adminv1.EndMigrationRequest{})
	wantError(t, err, identity.ErrPrecondition, w.agents[0].ID)
	w.trusts(w.spire.Active())

	// A round that read the record before the abort cannot bring the keys back.
	stale := w.State.Migration()
	m, err := w.AbortMigration(t.Context(), &adminv1.EndMigrationRequest{Force: true})
	if err != nil || m.Phase != "aborted" || len(m.GivenKeys) != 2 || m.GivenKeys[0].State != "left" {
		t.Fatal(m, err)
	}
	wantError(t, w.put(t.Context(), stale), identity.ErrPrecondition, "changed the migration")
	fresh := w.prepare(identity.AuthorityX509)
	w.State.Must(w.rounds())
	if w.trusts(); w.Lacks(&fresh) != "" || w.spireHas(fresh) != 0 {
		t.Error("our rotation still involves SPIRE")
	}
}

func TestAbortWaitsForOtherClients(t *testing.T) {
	w := newWorld(t).start()
	abort := func() error { return servertest.ErrOf(w.AbortMigration(t.Context(), &adminv1.EndMigrationRequest{})) }
	later := w.Now.Add(time.Hour)
	until := "valid until " + later.UTC().Format(time.RFC3339)
	for _, c := range []struct {
		want string
		set  func()
	}{
		{until, func() { w.answers.Reports = []presence.Report{{}, {Until: later}} }},
		{until, func() { w.answers.Reports = []presence.Report{{Since: later.Add(-identity.MaxX509TTL)}} }},
		{"account shop", func() { w.accounts = []livesvids.AccountUse{{Account: "shop"}} }},
		{"member m2", func() { w.answers.Failed = map[string]error{"m2": identity.ErrUnavailable} }},
		{"member m3", func() { w.silent = []string{"m3"} }},
	} {
		c.set()
		wantError(t, abort(), identity.ErrPrecondition, c.want)
		w.trusts(w.spire.Active())
		w.answers, w.accounts, w.silent = presence.Result{}, nil, nil
	}
	// Neither an expired SVID counts, nor the one that an agent got just before its eviction.
	w.answers.Reports = []presence.Report{{Until: w.Now.Add(-time.Second)}, {Until: w.Now.Add(livesvids.AnswerTime)}}
	w.State.Must(abort())
	w.trusts()
}

func TestNoPowerInSPIRE(t *testing.T) {
	w := newWorld(t)
	refuses := func(when string, want bool) {
		t.Helper()
		for path, powerful := range map[string]bool{
			"/spire/server": true, "/spire/agent/x": true, "/spire": true, "/admin": true, "/Admin": true,
			"/configured": true, "/Countersign/migration": true,
			identity.MigrationPath: false, "/countersign/agent/a": false, "/spired": false, "/web": false,
		} {
			err := w.State.CheckNoPowerInSPIRE(spiffeid.RequireFromPath(w.TD, path))
			if errors.Is(err, identity.ErrDenied) != (want && powerful) {
				t.Errorf("%s, %s: %v", when, path, err)
			}
		}
	}
	refuses("before", false)
	req := w.request()
	req.AdminIds = []string{"spiffe://example.org/configured"}
	w.State.Must(servertest.ErrOf(w.StartMigration(t.Context(), req)))
	w.start()
	w.spire.Edit(func(s *spiretest.State) {
		s.Entries = append(s.Entries, &types.Entry{SpiffeId: s.ID("/admin"), Admin: true},
			&types.Entry{SpiffeId: s.ID("/web")}, &types.Entry{SpiffeId: s.ID("/countersign/agent/a"), Admin: true})
	})
	w.State.Must(w.rounds())
	refuses("during the migration", true)
	w.State.Must(servertest.ErrOf(w.AbortMigration(t.Context(), &adminv1.EndMigrationRequest{})))
	refuses("after an abort", true)
	old, fresh := w.Active(identity.AuthorityX509), w.prepare(identity.AuthorityX509)
	w.State.Must(w.State.ActivateAuthority(t.Context(), w.Now, fresh.Kind, fresh.ID, false))
	w.State.Must(w.State.RevokeAuthority(t.Context(), w.Now, old.Kind, old.ID))
	refuses("under a root that SPIRE lacks", false)
	w.start()
	refuses("during another migration", true)
	w.State.Must(servertest.ErrOf(w.FinishMigration(t.Context(), &adminv1.EndMigrationRequest{Force: true})))
	refuses("after the finish", false)
}

func TestRefusalBySPIREIsLeftToTheCheck(t *testing.T) {
	w := newWorld(t).start()
	failure := errors.New("the round has failed")
	marked := func() bool { return errors.Unwrap(w.markReported(t.Context(), failure)) != nil }
	if marked() {
		t.Error("the failure is left to the check while the link works, want the task to report it")
	}
	w.spire.Edit(func(s *spiretest.State) { s.Entries = nil })
	if found := w.findings(); !marked() || !strings.Contains(found, "cannot exchange keys") {
		t.Errorf("marked = %t with the findings %q, want true with a broken link", marked(), found)
	}
}

func TestTaintCoversAnExtendedRoot(t *testing.T) {
	root, other := roottest.New(t), roottest.New(t)
	got := untainted([]identity.SPIRERoot{
		{Cert: root.Raw, Tainted: true}, {Cert: root.Extended(t).Raw}, {Cert: other.Raw}, {Cert: []byte("damaged")},
	})
	if len(got) != 1 || !got[0].Equal(other.Certificate) {
		t.Errorf("got %d untainted roots, want only the one with another key", len(got))
	}
}
