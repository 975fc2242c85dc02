package access

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

const (
	guardedID = "spiffe://example.org/ns/pay"
	deniedID  = "spiffe://example.org/denied" // a guarded policy denies it, which does not guard it
)

// guardedState has real secret policies and admins. A test sets the other records.
type guardedState struct {
	*storetest.State
	entry      *identity.Entry
	defaultID  string // of the only Kubernetes cluster, "main"
	agent      *identity.Agent
	revocation *revocation.Record
}

// Entries has the entry on its second page.
func (g *guardedState) Entries(after string, _ int) ([]*identity.Entry, string) {
	switch {
	case after == "":
		return []*identity.Entry{entryFor(ordinaryID+"/other", "unix:uid:1")}, "first"
	case g.entry == nil:
		return nil, ""
	}
	return []*identity.Entry{g.entry}, ""
}

func (g *guardedState) KubeClusters() []identity.KubeCluster {
	return []identity.KubeCluster{{Name: "main", DefaultID: g.defaultID}}
}

func (g *guardedState) Agent(id string) (*identity.Agent, bool) {
	if g.agent == nil || g.agent.ID != id {
		return nil, false
	}
	return g.agent, true
}

func (g *guardedState) Revocation(key string) (*revocation.Record, bool) {
	if g.revocation == nil || g.revocation.ID != key {
		return nil, false
	}
	return g.revocation, true
}

func (g *guardedState) ACMEAccount(name string) (*identity.ACMEAccount, bool) {
	if name != "pay" {
		return nil, false
	}
	return &identity.ACMEAccount{Name: name, SPIFFEID: guardedID}, true
}

func (g *guardedState) guard(t *testing.T, id identity.Pattern, deny bool) {
	p := secret.Policy{Prefix: "pay/cards/", ID: id, Can: []secret.Capability{secret.Read}, Deny: deny, Guarded: true}
	g.Must(servertest.ErrOf(g.SetSecretPolicy(t.Context(), p, true)))
}

func withGuard(t *testing.T) (*guardedState, *Service) {
	m, _ := withAdmins(t)
	g := &guardedState{State: m.State, defaultID: "/ns/{k8s:ns}"}
	g.guard(t, guardedID, false)
	g.guard(t, deniedID, true)
	s, err := New(Config{Self: m.Self, State: g, Cluster: m.Cluster.View(), LooseForProvider: noneIsLoose})
	g.Must(err)
	return g, s
}

func entryFor(id, selectors string, edits ...func(*identity.Entry)) *identity.Entry {
	e := &identity.Entry{SPIFFEID: id}
	for s := range strings.FieldsSeq(selectors) {
		e.Selectors = append(e.Selectors, identity.Selector(s))
	}
	slices.Sort(e.Selectors)
	for _, edit := range edits {
		edit(e)
	}
	return e
}

func wantReserved(t *testing.T, what string, v verdict, want bool) {
	t.Helper()
	if got := !v.open; got != want {
		t.Errorf("%s: got reserved for the role security = %t (%s), want %t", what, got, v.why(), want)
	}
}

func TestWhichRequestsAGuardReserves(t *testing.T) {
	g, s := withGuard(t)
	policy := func(prefix string, guarded bool) touched {
		return touched{policy: &adminv1.SecretPolicy{Prefix: prefix, Guarded: guarded}}
	}
	for name, c := range map[string]struct {
		request touched
		want    bool
	}{
		"a guarded secret":                  {touched{secret: "pay/cards/key"}, true},
		"another secret":                    {touched{secret: "pay/logo"}, false},
		"a guarded ID":                      {touched{id: guardedID}, true},
		"another ID":                        {touched{id: ordinaryID}, false},
		"an ID that the guard denies":       {touched{id: deniedID}, false},
		"an ACME account with a guarded ID": {touched{account: "pay"}, true},
		"an unknown ACME account":           {touched{account: "web"}, false},
		"a new guard":                       {policy("shop/", true), true},
		"a policy below the guard":          {policy("pay/cards/key", false), true},
		"a policy above the guard":          {policy("pay/", false), true},
		"a policy beside the guard":         {policy("shop/", false), false},
	} {
		wantReserved(t, name, s.guardRole(c.request, nil), c.want)
	}
	g.guard(t, ordinaryID, false)
	wantReserved(t, "an ID that has just been guarded", s.guardRole(touched{id: ordinaryID}, nil), true)
}

// The pods of the namespace pay have the guarded ID by default, unless an entry gives them another.
func TestWhichChangesOfEntriesAGuardReserves(t *testing.T) {
	_, s := withGuard(t)
	ordinary := func(selectors string, edits ...func(*identity.Entry)) *identity.Entry {
		return entryFor(ordinaryID, selectors, edits...)
	}
	expires := func(e *identity.Entry) { e.ExpiresAt = time.Unix(2e9, 0) }
	keeps := func(e *identity.Entry) { e.KeepDefault = "first" }
	pay, process, guarded := ordinary("k8s:ns:pay"), ordinary("unix:uid:0"), entryFor(guardedID, "unix:uid:0")
	for name, c := range map[string]struct {
		old, next *identity.Entry
		want      bool
	}{
		"giving the guarded ID":                {nil, guarded, true},
		"taking the guarded ID":                {guarded, process, true},
		"a template that can give it":          {nil, entryFor("spiffe://example.org/ns/{k8s:ns}", "k8s:sa:a"), true},
		"giving the pods another ID":           {nil, pay, false},
		"leaving their entry as it is":         {pay, pay, false},
		"deleting their entry":                 {pay, nil, true},
		"narrowing their entry":                {pay, ordinary("k8s:ns:pay k8s:sa:a"), true},
		"letting their entry expire":           {pay, ordinary("k8s:ns:pay", expires), true},
		"letting them keep their default":      {nil, ordinary("k8s:ns:pay", keeps), true},
		"letting other pods keep theirs":       {nil, ordinary("k8s:ns:shop", keeps), false},
		"deleting an entry of other pods":      {ordinary("k8s:ns:shop"), nil, false},
		"deleting one in their cluster":        {ordinary("k8s:cluster:main"), nil, true},
		"deleting one in another cluster":      {ordinary("k8s:cluster:other"), nil, false},
		"deleting one for all of an agent":     {ordinary("agent:kind:kube"), nil, true},
		"deleting one for a user in the pods":  {ordinary("k8s:ns:pay unix:uid:0"), nil, true},
		"deleting one for host processes":      {process, nil, false},
		"deleting one for a provider's tokens": {ordinary("idp:name:ci"), nil, false},
	} {
		var request touched
		if c.next != nil {
			request.next = api.EntryToWire(c.next)
		}
		wantReserved(t, name, s.guardRole(request, c.old), c.want)
	}
}

func TestWhichEntryMayGiveAGuardedID(t *testing.T) {
	_, s := withGuard(t)
	managed := func(e *identity.Entry) { e.ManagedBy = "kind/k/a" }
	for name, c := range map[string]struct {
		entry *identity.Entry
		want  error
	}{
		"a cluster's default":           {entryFor(guardedID, ""), nil},
		"pods":                          {entryFor(guardedID, "k8s:ns:pay"), nil},
		"pods, by a controller":         {entryFor(guardedID, "k8s:ns:pay", managed), identity.ErrDenied},
		"machines with a certificate":   {entryFor(guardedID, "agent:kind:x509pop"), nil},
		"any join token":                {entryFor(guardedID, "agent:kind:join_token"), identity.ErrDenied},
		"another ID, by any join token": {entryFor(ordinaryID, "agent:kind:join_token"), nil},
	} {
		err := s.CheckGrant(c.entry, spiffeid.RequireFromString(c.entry.SPIFFEID), c.entry.Selectors)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}
