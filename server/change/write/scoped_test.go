package write

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/storetest"
	"countersign.io/countersign/store/txn"
)

const (
	domain      = "spiffe://example.org"
	updateEntry = adminv1.Admin_UpdateEntry_FullMethodName
)

func team(name string) *identity.Scope {
	return &identity.Scope{
		Name: name, IDs: []identity.Pattern{identity.Pattern(domain + "/ns/" + name + "/*")},
		Selectors: []identity.Selector{identity.Selector("k8s:ns:" + name)},
	}
}

// podEntry gives the pods of a namespace an ID.
func podEntry(namespace, path string) *identity.Entry {
	return &identity.Entry{ID: "e", SPIFFEID: domain + path, Selectors: team(namespace).Selectors}
}

// teams is both the state and the policy of a cluster with the scopes shop and pay.
type teams struct {
	*storetest.State
	rpc.Policy
	path *Path

	verdict           authn.Verdict
	clusters          []identity.KubeCluster
	revocations       *revocation.Set
	lostBy            []string // the scopes that once had the entry
	notesErr, planErr error

	written bool
	restsOn []string // the keys in the write's preconditions
}

func (w *teams) Scopes() []identity.Scope             { return []identity.Scope{*team("pay"), *team("shop")} }
func (w *teams) KubeClusters() []identity.KubeCluster { return w.clusters }
func (w *teams) Revocations() *revocation.Set         { return w.revocations }

func (w *teams) Stranded() (map[string]orphaned.Note, error) {
	return map[string]orphaned.Note{"entry e": {Scopes: w.lostBy}}, w.notesErr
}

func (w *teams) RoleFor(string, any) (identity.AdminRole, string) { return "", "" }
func (w *teams) RoleOf(rpc.Caller) identity.AdminRole             { return w.verdict.Role }
func (w *teams) CheckGuard(identity.Pattern) ([]string, error)    { return nil, nil }

func (w *teams) Admit(context.Context, rpc.Caller, authn.Door) (authn.Verdict, error) {
	return w.verdict, nil
}

// asOperatorOf returns the context of a remote admin who is an operator in these scopes.
func asOperatorOf(t *testing.T, scopes ...string) (context.Context, *teams) {
	m := servertest.NewMember(t)
	w := &teams{State: m.State}
	for _, name := range scopes {
		w.verdict.Scoped = append(w.verdict.Scoped, authn.ScopedRole{Role: identity.AdminOperator, Scope: team(name)})
	}
	server, err := rpc.New(rpc.Config{
		Policy: w, Audit: m.Audit, ReadBarrier: m.Cluster.ReadBarrier, Revision: m.State.Revision, Now: m.Self.Now,
		Log: m.Self.Log, Scoped: map[string]scope.Rule{updateEntry: {}},
		AdmitChange: func(context.Context) error { return nil },
	})
	w.Must(err)
	noWarnings := func(*identity.Entry) []string { return nil }
	planner := effects.New(effects.Config{
		Self: m.Self, State: m.State, Federation: noWarnings, Providers: noWarnings, Leases: m.State.Leases,
	})
	w.path = New(w, Config{
		TrustDomain: m.TD, Now: m.Self.Now,
		RPC: func() *rpc.Server { return server }, Planner: func() *effects.Planner { return planner },
	})
	return rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Remote}}), w
}

func (w *teams) entryKind() *Kind[identity.Entry] {
	type entry = identity.Entry
	write := func(ctx context.Context) (entry, error) {
		w.written = true
		for _, r := range txn.Required(ctx) {
			w.restsOn = append(w.restsOn, r.Key)
		}
		return entry{}, nil
	}
	return &Kind[entry]{
		Key: func(e *entry) string { return e.ID }, Revision: func(e *entry) uint64 { return e.Revision },
		Call: func(_, _ *entry) (string, any) { return updateEntry, nil },
		Plan: func(context.Context, *effects.Report, *entry, *entry) (Write[entry], error) { return write, w.planErr },
	}
}

func (w *teams) wantCommit(ctx context.Context, t *testing.T, what string, old, next *identity.Entry, want error) {
	t.Helper()
	w.written, w.restsOn = false, nil
	_, _, err := Commit(ctx, w.path, w.entryKind(), old, next)
	if !errors.Is(err, want) || w.written != (want == nil) {
		t.Errorf("%s: got the error %v and written = %t, want the error %v", what, err, w.written, want)
	}
}

// The write must fail if the record or the scope that allowed it changes meanwhile.
func TestTeamChangesOnlyItsOwnEntries(t *testing.T) {
	ctx, w := asOperatorOf(t, "shop", "blog")
	own, foreign := podEntry("shop", "/ns/shop/a"), podEntry("pay", "/ns/pay/a")
	for name, c := range map[string]struct {
		old, next *identity.Entry
		want      error
		restsOn   []string
	}{
		"creating its entry":            {nil, own, nil, []string{"shop"}},
		"deleting its entry":            {own, nil, nil, []string{"e", "shop"}},
		"taking its ID from other pods": {podEntry("pay", "/ns/shop/a"), nil, nil, []string{"e", "shop"}},
		"creating another team's":       {nil, foreign, identity.ErrDenied, nil},
		"deleting another team's":       {foreign, nil, identity.ErrDenied, nil},
	} {
		w.wantCommit(ctx, t, name, c.old, c.next, c.want)
		if !slices.Equal(w.restsOn, c.restsOn) {
			t.Errorf("%s: got preconditions on %q, want %q", name, w.restsOn, c.restsOn)
		}
	}
	w.planErr = identity.ErrInvalid
	w.wantCommit(ctx, t, "an invalid entry", nil, own, identity.ErrInvalid)
	w.notesErr = identity.ErrUnavailable
	w.wantCommit(ctx, t, "unreadable notes", podEntry("pay", "/ns/shop/a"), nil, identity.ErrUnavailable)
}

func TestTeamsReaderChangesNothing(t *testing.T) {
	ctx, w := asOperatorOf(t, "shop")
	w.verdict.Scoped[0].Role = identity.AdminReader
	ctx = scope.With(ctx, scope.Set{team("shop")})
	w.wantCommit(ctx, t, "the team's entry", nil, podEntry("shop", "/ns/shop/a"), identity.ErrDenied)
	_, _, err := Commit(ctx, w.path, w.entryKind(), podEntry("pay", "/ns/pay/a"), nil)
	if want := "outside your scope"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("another team's entry: got the error %v, want one that says %q", err, want)
	}
}

// A policy denies the ID of an orphaned entry, so a pod that loses that ID could gain access.
func TestTeamCannotEscapeADenialByWithdrawal(t *testing.T) {
	ctx, w := asOperatorOf(t, "shop")
	w.lostBy = []string{"shop"}
	old := podEntry("shop", "/ns/shop/a")
	old.IPAddresses = []string{"192.0.2.1"} // which no scope may give
	changed := func(edit func(*identity.Entry)) *identity.Entry {
		next := podEntry("shop", "/ns/shop/a")
		edit(next)
		return next
	}
	withdrawals := map[string]*identity.Entry{
		"deleting it":       nil,
		"another ID":        podEntry("shop", "/ns/shop/b"),
		"fewer pods":        changed(func(e *identity.Entry) { e.Selectors = append(e.Selectors, "k8s:sa:a") }),
		"an expiry":         changed(func(e *identity.Entry) { e.ExpiresAt = time.Unix(2e9, 0) }),
		"the default first": changed(func(e *identity.Entry) { e.KeepDefault = "first" }),
	}
	for name, next := range withdrawals {
		w.wantCommit(ctx, t, name+", without a denial", old, next, nil)
	}
	w.Must(servertest.ErrOf(w.SetSecretPolicy(ctx, secret.Policy{
		Prefix: "pay/", ID: identity.Pattern(old.SPIFFEID), Can: []secret.Capability{secret.Read}, Deny: true,
	}, false)))
	for name, next := range withdrawals {
		w.wantCommit(ctx, t, name, old, next, identity.ErrDenied)
	}
	w.wantCommit(ctx, t, "dropping only the address", old, podEntry("shop", "/ns/shop/a"), nil)
}

func TestTeamCannotEscapeABlockByWithdrawal(t *testing.T) {
	ctx, w := asOperatorOf(t, "shop")
	w.clusters = []identity.KubeCluster{{Name: "main", DefaultID: "/pods"}}
	old, now := podEntry("pay", "/ns/shop/a"), w.path.cfg.Now()
	later := now.Add(time.Hour)
	for name, c := range map[string]struct {
		block revocation.Record
		want  error
	}{
		"its ID is blocked":     {revocation.Record{ID: old.SPIFFEID, BlockUntil: later}, identity.ErrDenied},
		"the block has ended":   {revocation.Record{ID: old.SPIFFEID, BlockUntil: now}, nil},
		"the block was deleted": {revocation.Record{ID: old.SPIFFEID, BlockUntil: later, Deleted: true}, nil},
		"another ID is blocked": {revocation.Record{ID: domain + "/other", BlockUntil: later}, nil},
	} {
		w.revocations = new(revocation.Set).With(c.block)
		w.wantCommit(ctx, t, name, old, nil, c.want)
	}
}

func TestWhichRecordsATeamSees(t *testing.T) {
	ctx, w := asOperatorOf(t, "shop")
	if w.path.Visible(ctx) != nil {
		t.Error("a call without a scope: got a filter, want none")
	}
	shop := []string{"shop"}
	shared := podEntry("pay", "/ns/pay/a")
	shared.Selectors = append(shared.Selectors, "k8s:ns:shop")
	for name, c := range map[string]struct {
		record any
		lostBy []string
		want   bool
	}{
		"its entry":                   {podEntry("shop", "/ns/shop/a"), nil, true},
		"the platform's for its pods": {podEntry("shop", "/old"), nil, false},
		"an orphan for its pods":      {podEntry("shop", "/old"), shop, true},
		"an orphan with its ID":       {podEntry("old", "/ns/shop/a"), shop, true},
		"an orphan with neither":      {podEntry("old", "/old"), shop, false},
		"what another team has now":   {shared, shop, false},
		"another team's policy":       {&secret.Policy{Prefix: "pay/", ID: domain + "/ns/pay/a"}, shop, false},
	} {
		w.lostBy = c.lostBy
		if got := w.path.Visible(scope.With(ctx, scope.Set{team("shop")}))(c.record); got != c.want {
			t.Errorf("%s: got visible = %t, want %t", name, got, c.want)
		}
	}
}

func TestJudgingNeedsTheRightToMakeTheChange(t *testing.T) {
	ctx, w := asOperatorOf(t, "shop")
	noWarnings := func(*identity.Entry) []string { return nil }
	cfg := effects.Config{
		State: w, Federation: noWarnings, Providers: noWarnings, Leases: w.Leases,
		Count: func(context.Context, aggregate.Query) aggregate.Counts { return aggregate.Counts{} },
	}
	cfg.Now, cfg.TrustDomain = w.path.cfg.Now, w.path.cfg.TrustDomain
	w.path.cfg.Planner = func() *effects.Planner { return effects.New(cfg) }
	own, foreign := podEntry("shop", "/ns/shop/a"), podEntry("pay", "/ns/pay/a")
	for name, c := range map[string]struct {
		old, next *identity.Entry
		want      error
	}{
		"no record":               {nil, nil, nil},
		"creating its entry":      {nil, own, nil},
		"deleting its entry":      {own, nil, nil},
		"creating another team's": {nil, foreign, identity.ErrDenied},
		"deleting another team's": {foreign, nil, identity.ErrDenied},
	} {
		if err := w.path.Judge(ctx, []*Change{w.entryKind().Change(c.old, c.next)}); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

// A guard may arrive after the caller's role was checked, so the write itself must refuse.
func TestWhoMayWriteAGuardedPolicy(t *testing.T) {
	remote, w := asOperatorOf(t)
	policy := &secret.Policy{Prefix: "pay/", ID: domain + "/a", Can: []secret.Capability{secret.Read}, Guarded: true}
	for name, c := range map[string]struct {
		ctx  context.Context
		role identity.AdminRole
		want error
	}{
		"an operator":       {remote, identity.AdminOperator, identity.ErrDenied},
		"the role security": {remote, identity.AdminSecurity, nil},
		"the local admin":   {rpc.WithCall(remote, rpc.Call{Caller: rpc.Caller{Kind: rpc.Local}}), "", nil},
	} {
		w.verdict.Role = c.role
		for method, next := range map[string]*secret.Policy{
			adminv1.Secrets_SetSecretPolicy_FullMethodName:    policy,
			adminv1.Secrets_DeleteSecretPolicy_FullMethodName: nil,
		} {
			w.Must(servertest.ErrOf(w.SetSecretPolicy(remote, *policy, true)))
			kind := Policies(w, w)
			if got, _ := kind.Call(policy, next); got != method {
				t.Errorf("got the change authorized as %s, want %s", got, method)
			}
			if _, _, err := Commit(c.ctx, w.path, kind, policy, next); !errors.Is(err, c.want) {
				t.Errorf("%s, %s: got the error %v, want %v", name, method, err, c.want)
			}
			if got, want := len(w.GuardedSecretPolicies()) == 0, next == nil && c.want == nil; got != want {
				t.Errorf("%s, %s: got deleted = %t, want %t", name, method, got, want)
			}
		}
	}
}

func TestStrictCreationIsNotAuthorizedByAStaleState(t *testing.T) {
	ctx, w := asOperatorOf(t, "shop")
	ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(api.EffectsKey, api.EffectsStrict))
	var barrierErr error
	planner := effects.New(effects.Config{ReadBarrier: func(context.Context) error { return barrierErr }})
	w.path.cfg.Planner = func() *effects.Planner { return planner }
	foreign := podEntry("pay", "/ns/pay/a")
	w.wantCommit(ctx, t, "with a leader", nil, foreign, identity.ErrDenied)
	barrierErr = identity.ErrUnavailable
	w.wantCommit(ctx, t, "without a leader", nil, foreign, identity.ErrUnavailable)
	w.wantCommit(ctx, t, "a deletion, for which Find has asked the leader", foreign, nil, identity.ErrDenied)
}
