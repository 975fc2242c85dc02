package authn

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

const (
	annID   = "spiffe://example.org/countersign/person/corp/ann/0a"
	otherID = "spiffe://example.org/other"
)

func showingID(id string) func(*records) {
	return func(r *records) { r.shown.ID = spiffeid.RequireFromString(id) }
}

func expire(r *records)          { r.now = r.shown.Expires }
func taintAuthority(r *records)  { r.authority = identity.AuthorityTainted }
func revokeAuthority(r *records) { r.authority = identity.AuthorityRevoked }
func revokeShown(r *records)     { r.revoked = r.revoked.With(r.revocationOf(r.shown.ID.String())) }

func TestSVIDEndsWithWhatItWasIssuedOn(t *testing.T) {
	pod := func(r *records) { r.showPodSVID(Vault) }
	wantAfter(t, pod, identity.RefusedSVIDExpired, changes{"it has expired": expire})
	wantAfter(t, pod, identity.ErrUnauthenticated, changes{"its authority is tainted": taintAuthority})
	wantAfter(t, pod, identity.ErrDenied, changes{
		"its authority is revoked":       revokeAuthority,
		"its agent is evicted":           func(r *records) { r.agent.ID = "" },
		"its agent is evicted, and back": func(r *records) { r.agent.Generation++ },
		"its agent is banned":            func(r *records) { r.agent.Banned = true },
		"its cluster is registered anew": func(r *records) { r.cluster.Generation++ },
		"its entry is deleted":           func(r *records) { r.entry.ID = "" },
		"its entry is created anew":      func(r *records) { r.entry.Generation++ },
		"its entry has expired":          func(r *records) { r.entry.ExpiresAt = r.now.Add(-time.Second) },
		"its entry gives another ID":     showingID(otherID),
	})
}

func TestDoorsTrustNoRevokedAuthority(t *testing.T) {
	for state, want := range map[identity.AuthorityState][2]bool{
		identity.AuthorityActive:  {true, true},
		identity.AuthorityTainted: {true, false},
		identity.AuthorityRevoked: {false, false},
	} {
		a := identity.Authority{State: state}
		if got := [2]bool{AdminRead.Trusts(a), AdminChange.Trusts(a)}; got != want {
			t.Errorf("%s authority: trusted for reading and for changes: got %v, want %v", state, got, want)
		}
	}
}

func TestSVIDOfAWatchedPod(t *testing.T) {
	watched := func(r *records) {
		r.cluster.Kubeconfig = "in-cluster"
		r.showPodSVID(Vault)
	}
	wantAfter(t, watched, identity.ErrDenied, changes{
		"its cluster is registered anew":          func(r *records) { r.cluster.Generation++ },
		"an unwatched cluster has taken its name": func(r *records) { r.cluster = identity.KubeCluster{Name: "k"} },
	})
	wantAfter(t, watched, nil, changes{"it was issued since the last search for pods": func(r *records) {
		r.cluster.Generation++
		r.showPodSVID(Vault)
	}})
}

func TestAgentNeedsItsOwnRecord(t *testing.T) {
	agent := func(r *records) {
		r.agent.Provider, r.agent.ProviderSince = "corp", 1
		r.showAgentSVID()
	}
	wantAfter(t, agent, identity.ErrWrongTime, changes{"its SVID has expired": expire})
	wantAfter(t, agent, identity.ErrUnavailable, changes{"its authority is revoked": revokeAuthority})
	wantAfter(t, agent, identity.RefusedBanned, changes{
		"it is banned":                  func(r *records) { r.agent.Banned = true },
		"it is banned, at another door": func(r *records) { r.agent.Banned, r.door = true, Vault },
	})
	wantAfter(t, agent, identity.RefusedAgentGone, changes{
		"it is evicted":          func(r *records) { r.agent.ID = "" },
		"the caller is no agent": showingID(otherID),
	})
	wantAfter(t, agent, identity.ErrDenied, changes{
		"its provider is deleted":         func(r *records) { r.provider.Name = "" },
		"its provider admits no agents":   func(r *records) { r.provider.Agents = false },
		"its provider is registered anew": func(r *records) { r.provider.Since++ },
	})
	wantAfter(t, agent, identity.ErrUnauthenticated, changes{
		"it is evicted, and back":           func(r *records) { r.agent.Generation++ },
		"its record is older than its SVID": func(r *records) { r.agent.Generation = 0 },
		"its SVID names no generation":      func(r *records) { r.shown.Origin.Digests = nil },
	})
	wantAfter(t, agent, nil, changes{"it joined with a token, so its SVID names no generation": func(r *records) {
		r.agent.Kind = "join_token"
		r.showAgentSVID()
	}})

	withoutGeneration := func(r *records) {
		r.agent.Generation, r.agent.FirstAt = 0, r.now
		r.showAgentSVID()
	}
	wantAfter(t, withoutGeneration, identity.ErrUnauthenticated, changes{"it is evicted, and back": func(r *records) {
		r.now = r.now.Add(time.Minute)
		r.agent.FirstAt = r.now
	}})
}

func TestMemberMustBeListedWithItsKey(t *testing.T) {
	const path = "/countersign/member/m1"
	for _, door := range []Door{Member, MemberAlone} {
		member := func(r *records) {
			r.members = []identity.Member{{ID: "m0"}, {ID: "m1", Key: []byte("key")}}
			r.show(door, "spiffe://example.org"+path, origin.Origin{})
			r.shown.Key = []byte("key")
		}
		wantAfter(t, member, identity.ErrDenied, changes{
			"it is removed":                  func(r *records) { r.members = r.members[:1] },
			"it is removed, at another door": func(r *records) { r.members, r.door = nil, Vault },
			"it has another key":             func(r *records) { r.shown.Key = []byte("other") },
			"it is of another trust domain":  showingID("spiffe://other.org" + path),
			"it is a workload whose path is on the list": func(r *records) {
				r.members[0].ID, r.shown.ID = "/other", spiffeid.RequireFromString(otherID)
			},
		})
	}
}

// logIn shows a session that rests on one binding for each role.
func (r *records) logIn(roles ...identity.AdminRole) {
	var o origin.Origin
	for _, power := range roles {
		b := identity.RoleBinding{Name: string(power), Provider: "corp", Since: 1}
		b.Role, b.Scope = power.Split()
		r.bindings = append(r.bindings, b)
		o.Basis = origin.OfPerson(&r.provider, &b)
		o.Digests = append(o.Digests, origin.Join(origin.BindingDigest(&r.provider, &b))...)
	}
	r.show(AdminChange, annID, o)
}

func TestSessionEndsWithItsBinding(t *testing.T) {
	wantAfter(t, func(r *records) { r.logIn("operator@shop") }, identity.ErrDenied, changes{
		"the binding is deleted":                  func(r *records) { r.bindings = nil },
		"the binding is deleted, at another door": func(r *records) { r.bindings, r.door = nil, Vault },
		"the binding is created anew":             func(r *records) { r.bindings[0].Since++ },
		"the provider is deleted":                 func(r *records) { r.provider.Name = "" },
		"the provider admits no logins":           func(r *records) { r.provider.Login = nil },
		"the scope is deleted":                    func(r *records) { r.scopes = nil },
		"the scope is created anew":               func(r *records) { r.scopes["shop"].Since = 2 },
	})
}

func TestRoleInAScopeStaysThere(t *testing.T) {
	r := newRecords(t)
	r.logIn("reader@pay", "reader@shop", "reader", "operator@shop")
	v, err := r.Check(r.shown, r.door)
	if err != nil {
		t.Fatal(err)
	}
	if got := v.Roles(); got != "reader,operator@shop" || len(v.Scoped) != 2 {
		t.Errorf("got the roles %q with %d scopes, want reader,operator@shop with 2", got, len(v.Scoped))
	}
	if v.Binding.Scope != "" {
		t.Errorf("got the binding %q, want the one without a scope", v.Binding.Name)
	}
}

func TestWorkloadEndsWithItsProvider(t *testing.T) {
	sel := []identity.Selector{identity.SelectorProvider + ":corp", "idp:registration:1"}
	anew := changes{"the provider is registered anew": func(r *records) { r.provider.Since++ }}
	wantAfter(t, func(r *records) { r.door, r.shown = Evidence, FromEvidence(sel) }, identity.ErrDenied, anew)
	wantAfter(t, func(r *records) {
		r.show(Vault, adminID, origin.Origin{Basis: origin.Workload{Entry: &r.entry, Selectors: sel}.Basis()})
	}, identity.ErrDenied, anew)
}

func TestLeaseEndsWithItsClusterOrARevocation(t *testing.T) {
	lease := func(r *records) {
		r.show(Lease, adminID, origin.Origin{})
		r.shown.Selectors, r.shown.Revision = []identity.Selector{"agent:id:" + agentID, "k8s:cluster:k"}, 1
	}
	wantAfter(t, lease, identity.ErrDenied, changes{
		"its cluster is removed":         func(r *records) { r.cluster.Name = "" },
		"its cluster is registered anew": func(r *records) { r.cluster.Generation++ },
	})
	revokeAgent := func(r *records) { r.revoked = r.revoked.With(r.revocationOf(agentID)) }
	wantAfter(t, lease, revocation.ErrRevoked, changes{
		"its ID is revoked": revokeShown, "its agent is revoked": revokeAgent,
	})
	wantAfter(t, lease, nil, changes{"fresh evidence comes through an agent that was once revoked": func(r *records) {
		revokeAgent(r)
		r.door, r.shown = Evidence, FromEvidence(r.shown.Selectors)
	}})
}

func TestUpstreamRevokesEverywhereButAtTheAdminAPI(t *testing.T) {
	for door, want := range map[Door]error{Vault: revocation.ErrRevoked, AdminRead: nil, AdminChange: nil} {
		admin := func(r *records) {
			r.entry.AdminRole = identity.AdminOperator
			r.showPodSVID(door)
		}
		wantAfter(t, admin, revocation.ErrRevoked, changes{"this cluster revokes the ID": revokeShown})
		wantAfter(t, admin, want, changes{"the upstream revokes the ID": func(r *records) {
			adopted, _ := revocation.Adopt(r.cfg.TrustDomain, 1, new(r.revocationOf(adminID)))
			adopted.Revision = 3
			r.revoked = r.revoked.With(adopted)
		}})
	}
}

func TestACMECertificateNeedsItsAccountAndGivesNoPrivileges(t *testing.T) {
	ordered := func(r *records) {
		r.entry.AdminRole, r.entry.Downstream, r.entry.PowerGeneration = identity.AdminOperator, true, 0
		basis := origin.OfACME(origin.AccountTag(&r.account), "root", r.now, time.Hour)
		r.show(Vault, adminID, origin.Origin{Basis: basis})
	}
	wantAfter(t, ordered, identity.ErrDenied, changes{
		"its account is deleted":      func(r *records) { r.account.Name = "" },
		"it is shown as an admin's":   func(r *records) { r.door = AdminRead },
		"it asks for a downstream CA": func(r *records) { r.door = DownstreamSign },
	})
}

func TestMintedSVIDHasPrivilegesOnlyWhileItsEntryDoes(t *testing.T) {
	for _, door := range []Door{AdminChange, DownstreamSign} {
		minted := func(r *records) {
			r.entry.AdminRole, r.entry.Downstream, r.entry.PowerGeneration = identity.AdminOperator, true, 0
			r.show(door, adminID, origin.Origin{})
		}
		wantAfter(t, minted, identity.ErrDenied, changes{
			"the entry has expired":            func(r *records) { r.entry.ExpiresAt = r.now.Add(-time.Second) },
			"the entry is newer than the SVID": func(r *records) { r.entry.PowerSince = r.now.Add(time.Hour) },
		})
	}
}

func TestTemplateGivesNoAdminID(t *testing.T) {
	byTemplate := func(r *records) {
		r.cfg.AdminRoles = map[spiffeid.ID]identity.AdminRole{spiffeid.RequireFromString(adminID): identity.AdminReader}
		r.entry.SPIFFEID = "spiffe://example.org/{k8s:sa}"
		r.showPodSVID(Vault)
	}
	wantAfter(t, byTemplate, identity.ErrDenied, changes{"at the admin API": func(r *records) { r.door = AdminRead }})
}

func TestRevokedCallerIsToldWhatToDo(t *testing.T) {
	for want, setUp := range (changes{
		"new SVID":          func(r *records) { r.showPodSVID(Vault) },
		"attest again":      (*records).showAgentSVID,
		"countersign login": func(r *records) { r.logIn(identity.AdminReader) },
	}) {
		r := newRecords(t)
		setUp(r)
		r.revoked = r.revoked.With(r.revocationOf(revocation.KeyOf(r.shown.ID)))
		_, err := r.Check(r.shown, r.door)
		if !errors.Is(err, revocation.ErrRevoked) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want a revocation with the advice %q", r.shown.ID, err, want)
		}
	}
}

// A client keeps what it has while a member is unavailable, so a member must not give that answer when it knows better.
func TestOnlyAMissingRecordLeavesANewSVIDInDoubt(t *testing.T) {
	pod := func(r *records) { r.showPodSVID(Vault) }
	teamAdmin := func(r *records) {
		r.entry.AdminRole, r.entry.AdminScope = identity.AdminOperator, "shop"
		r.showPodSVID(AdminChange)
	}
	for name, c := range map[string]struct {
		setUp, change func(*records)
		want          error
	}{
		"its agent is unknown": {pod, func(r *records) { r.agent.ID = "" }, identity.ErrUnavailable},
		"its agent is banned":  {pod, func(r *records) { r.agent.Banned = true }, identity.ErrDenied},
		"its role is unknown":  {teamAdmin, func(r *records) { r.entry.PowerGeneration++ }, identity.ErrUnavailable},
		"its scope is deleted": {teamAdmin, func(r *records) { r.scopes = nil }, identity.ErrDenied},
	} {
		r := newRecords(t)
		c.setUp(r)
		if _, err := r.Check(r.shown, r.door); err != nil {
			t.Fatalf("before any change: got %v, want the credential to be accepted", err)
		}
		c.change(r)
		if _, err := r.Check(r.shown, r.door); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

func TestProvidedWorkloadEndsWithItsProviderOrInstance(t *testing.T) {
	instance := []identity.Selector{
		"idp:claim:oid:1",
		"idp:claim:xms_mirid:/subscriptions/1/resourceGroups/shop/providers/Microsoft.Compute/virtualMachines/web",
	}
	cloud, banned := &identity.Provider{Preset: "azure", Since: 1}, &identity.Agent{Banned: true}
	for name, c := range map[string]struct {
		provider *identity.Provider
		agent    *identity.Agent
		want     error
	}{
		"an instance without an agent":  {cloud, nil, nil},
		"an instance with an agent":     {cloud, &identity.Agent{}, nil},
		"its agent is banned":           {cloud, banned, identity.RefusedBanned},
		"a CI job with the same claims": {&identity.Provider{Preset: "github", Since: 1}, banned, nil},
		"its provider is deleted":       {nil, nil, identity.ErrDenied},
		"its provider was added again":  {&identity.Provider{Preset: "azure", Since: 2}, nil, identity.ErrDenied},
	} {
		agent := func(string) (*identity.Agent, bool) { return c.agent, c.agent != nil }
		err := CheckProvided(spiffeid.RequireTrustDomainFromString("example.org"), c.provider, 1, instance, agent)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}
