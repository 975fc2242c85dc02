package store

import (
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// This file generates the commands about who gets an identity and who may use it: entries, agents, Kubernetes clusters,
// intentions, people and ACME accounts.

func (l *randomLog) entry() identity.Entry {
	e := entryFor(l.id("e"), "/"+l.id("w"), "k8s:ns:"+l.id("n"), "k8s:sa:"+l.id("s"))
	if l.oneIn(3) {
		e.ExpiresAt = l.within(time.Hour).In(time.FixedZone("", 7200))
	}
	if l.oneIn(3) {
		e.X509TTL, e.JWTTTL, e.Hint, e.Admin = time.Hour, time.Minute, l.few("hint"), l.oneIn(3)
		e.DNSNames, e.FederatesWith = []string{l.few("host") + ".example.org"}, []string{l.few("partner")}
	}
	if l.uses(level2) {
		e.Downstream, e.AdminRole = l.yes(), oneOf(l, "", identity.AdminReader, identity.AdminOperator)
		e.ManagedBy = oneOf(l, "", "", "git")
	}
	if l.uses(level3) {
		e.KeepDefault, e.CommonName = identity.DefaultLast, l.few("name")
		e.IPAddresses, e.AllowChosenNames = []string{"192.0.2.1"}, l.yes()
	}
	if l.uses(level4) {
		e.JWTClaims, e.JWTUnique = []string{"team=" + l.few("team")}, l.yes()
	}
	if e.AdminRole != "" && l.uses(level5) {
		e.AdminScope = stored(l, &scopeTable).Name
	}
	if !e.Powerful() { // only other entries can have templates
		e.SPIFFEID += []string{"", "", "/{k8s:ns}", "-{k8s:cluster}"}[l.index%4]
	}
	return e
}

func (l *randomLog) updateEntry() any {
	old, e := stored(l, &entryTable), l.entry()
	e.ID = old.ID
	if l.yes() {
		e.SPIFFEID, e.Selectors = old.SPIFFEID, old.Selectors
	}
	return updateEntryData{Entry: e, IfRevision: l.ifRevision(old.Revision)}
}

func (l *randomLog) putKubeCluster() any {
	k := cluster(l.few("k"))
	if l.uses(level3) {
		k.OtherIssuers = []string{"https://" + l.few("issuer")}
	}
	if l.uses(level5) {
		k.Kubeconfig, k.APIServer, k.Credential = identity.KubeconfigJoined, "https://"+k.Name, l.kubeCredential()
	}
	return putKubeClusterData{KubeCluster: k, Replace: !l.oneIn(4), EvictAgents: l.uses(level3)}
}

func (l *randomLog) kubeCredential() identity.KubeCredential {
	return identity.KubeCredential{
		Account: "ns/account", SealedToken: l.sealed(), IssuedAt: l.clock, ExpiresAt: l.within(time.Hour),
	}
}

func (l *randomLog) renewKubeCredential() any {
	k := storedWith(l, &kubeTable, (*identity.KubeCluster).Joined)
	return renewKubeCredentialData{Name: k.Name, Revision: k.Revision, Credential: l.kubeCredential()}
}

func (l *randomLog) createJoinToken() any {
	j := token(fmt.Sprint("t-", l.rnd.IntN(100)), identity.JoinAgent, l.within(100*time.Hour))
	if l.uses(level4) {
		j.Name = l.few("host")
	}
	return j
}

func (l *randomLog) openToken() *identity.JoinToken {
	return storedWith(l, &tokenTable, func(j *identity.JoinToken) bool {
		return isOpen(j) && j.ExpiresAt.After(l.clock)
	})
}

func (l *randomLog) useJoinToken() any {
	return useJoinTokenData{l.openToken().Hash, identity.JoinAgent}
}

func (l *randomLog) agent() identity.Agent {
	a := agent(l.id("a"))
	if l.yes() {
		a.Kind, a.KubeCluster, a.KubeNode = "kube", l.few("k"), l.id("n")
	}
	if l.uses(level4) {
		a.Name = l.few("host")
	}
	return a
}

func (l *randomLog) admitAgent() any {
	a := l.agent()
	if !l.oneIn(4) {
		a.KubeCluster, a.KubeNode = "", ""
	}
	return admitAgentData{Hash: l.openToken().Hash, Agent: a}
}

func (l *randomLog) agentID() string { return stored(l, &agentTable).ID }

func (l *randomLog) evictAgent() any  { return evictAgentData{l.agentID(), l.uses(level3)} }
func (l *randomLog) putAgentKey() any { return putAgentKeyData{l.agentID(), []byte(l.few("key"))} }

func (l *randomLog) seeAgents() any {
	if l.oneIn(3) {
		l.clock = l.within(9 * 24 * time.Hour)
	}
	return seeAgentsData{[]string{l.agentID(), l.agentID()}}
}

func (l *randomLog) forgetAgents() any {
	before := l.clock.Add(-oneOf(l, 0, time.Hour, 30*time.Hour))
	return forgetAgentsData{[]string{l.agentID(), l.agentID()}, before}
}

// intention takes from few IDs and contents, so that intentions collide.
func (l *randomLog) intention() identity.Intention {
	r := ruleFor(l.id("r"), oneOf(l, "web", "*"), l.few("db"))
	if l.yes() {
		r.Action, r.Ports, r.Shadow, r.Note, r.ManagedBy = identity.Deny, []uint16{80}, l.yes(), l.few("note"), "tool"
		r.HTTP = []identity.HTTPMatch{
			{Method: "GET", Path: "/*", Headers: []identity.HeaderMatch{{Name: "a", Value: "b"}}},
		}
	}
	if l.yes() {
		r.ExpiresAt = l.within(20 * time.Minute)
	}
	return r
}

func (l *randomLog) updateIntention() any {
	old, r := stored(l, &intentionTable), l.intention()
	r.ID = old.ID
	return updateIntentionData{r, l.ifRevision(old.Revision)}
}

func (l *randomLog) putProvider() any {
	p := identity.Provider{
		Name: l.few("idp"), Issuer: "https://" + l.id("issuer"), Audience: "countersign", Agents: l.yes(),
	}
	if l.uses(level5) {
		p.Login = &identity.Login{AllowNoNonce: true}
	}
	return putProviderData{Provider: p, Replace: l.yes()}
}

func (l *randomLog) putRoleBinding() any {
	b := identity.RoleBinding{
		Name: l.few("binding"), Provider: l.few("idp"), Group: l.few("group"), Role: identity.AdminOperator,
	}
	if l.uses(level5) {
		b.Scope = stored(l, &scopeTable).Name
	}
	return putRoleBindingData{Binding: b, Replace: l.yes()}
}

func (l *randomLog) scope() identity.Scope {
	return identity.Scope{
		Name: l.few("scope"), IDs: []identity.Pattern{identity.Pattern(home + l.few("team") + "/*")},
		Selectors: sel("k8s:ns:" + l.id("n")),
	}
}

func (l *randomLog) acmeAccountNamed(name string) acmeData {
	d := acmeData{
		Name: name, SPIFFEID: home + name,
		Rules: identity.ACMERules{
			DNSNames: []string{l.few("host") + ".example.org"}, Challenges: []string{identity.ChallengeHTTP},
			TTL: time.Hour, MaxClients: 1 + l.rnd.IntN(4),
		},
		Binding: identity.ACMEBinding{KeyID: l.id("key"), SealedKey: l.sealed(), BySecurity: l.yes()},
	}
	if l.uses(level5) {
		d.Rules.CommonName = l.few("name")
	}
	return d
}

func (l *randomLog) createACMEAccount() any { return l.acmeAccountNamed(l.id("acme")) }

// changeACMEAccount serves all commands about an existing account, each of which reads only its own fields.
func (l *randomLog) changeACMEAccount() any {
	old := stored(l, &acmeTable)
	d := l.acmeAccountNamed(old.Name)
	d.IfRevision, d.KeepClients = l.ifRevision(old.Revision), l.yes()
	return d
}

func (l *randomLog) joinACMEAccount() any {
	r := storedWith(l, &acmeTable, func(r *identity.ACMEAccount) bool { return len(r.SealedKey) > 0 })
	return acmeData{
		Name: r.Name, Binding: identity.ACMEBinding{KeyID: r.KeyID},
		Client: identity.ACMEClient{ID: l.id("client"), PublicKey: []byte(l.id("key")), JoinedAt: l.clock},
	}
}

// changeACMEClient serves all commands about an existing client, each of which reads only its own fields.
func (l *randomLog) changeACMEClient() any {
	r := storedWith(l, &acmeTable, func(r *identity.ACMEAccount) bool { return len(r.Clients) > 0 })
	old := identity.ACMEClient{ID: "unknown"}
	if len(r.Clients) > 0 {
		old = oneOf(l, r.Clients...)
	}
	return acmeData{Name: r.Name, OldKey: old.Thumbprint(), Client: identity.ACMEClient{
		ID: old.ID, PublicKey: []byte(l.id("key")), ChangedKey: l.id("changed"),
		Contact: []string{"mailto:" + l.id("team") + "@example.org"},
	}}
}
