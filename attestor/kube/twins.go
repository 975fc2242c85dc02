package kube

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
)

// This file deals with two registrations that lead to one cluster. twinerror.go says how that comes about.

// move is the state of members whose settings say that they run in a joined cluster, while the registration of their
// former cluster still has their kubeconfig.
type move struct {
	home *cluster
	rest *clusterSet // without the former cluster
}

// findMove returns nil unless the members have moved.
func (v *Verifier) findMove(all []*cluster) *move {
	m := &move{rest: &clusterSet{byIssuer: map[string][]*cluster{}}}
	for _, c := range all {
		if c.Name == v.cfg.HomeCluster && c.Joined() && c.fault == nil {
			m.home = c
		} else if v.usesHomeKubeconfig(c) {
			continue
		}

		m.rest.all = append(m.rest.all, c)
		for _, issuer := range c.Issuers() {
			m.rest.byIssuer[issuer] = append(m.rest.byIssuer[issuer], c)
		}
	}

	if m.home == nil || len(m.rest.all) == len(all) {
		return nil
	}
	return m
}

func (v *Verifier) usesHomeKubeconfig(c *cluster) bool {
	return c.Kubeconfig != "" && c.Kubeconfig == v.cfg.HomeKubeconfig
}

// candidatesFor returns the clusters to which a token may belong.
//
// After a move, the former cluster's registration verifies the new cluster's tokens. It would make each of them
// ambiguous.
func (set *clusterSet) candidatesFor(t *token) *clusterSet {
	if m := set.move; m != nil && m.home.keys.signed(t) {
		return m.rest
	}
	return set
}

// findJoinsHere returns the joined clusters that c's kubeconfig may lead to: the one that the settings name, and those
// with the CA of the members' own API server. A joined cluster can publish any keys, but it cannot change the settings,
// or answer under a CA that is not its own.
func (v *Verifier) findJoinsHere(c *cluster, all []*cluster) []*cluster {
	if !v.usesHomeKubeconfig(c) {
		return nil
	}

	var found []*cluster
	for _, other := range all {
		if other.Joined() && (other.Name == v.cfg.HomeCluster || v.trustsOnlyHomeCA(other)) {
			found = append(found, other)
		}
	}
	return found
}

// trustsOnlyHomeCA requires every CA to match, because anybody can add a certificate to the kubeconfig for a join.
func (v *Verifier) trustsOnlyHomeCA(joined *cluster) bool {
	if !v.cfg.HomePod {
		return false
	}
	cfg, err := serverConfig(v.cfg.HomeKubeconfig)
	if err != nil || rest.LoadTLSFiles(cfg) != nil {
		return false // Such a kubeconfig verifies no token either.
	}

	own, _ := cert.ParseCertsPEM(cfg.CAData) // without certificates, none matches
	theirs, err := cert.ParseCertsPEM(joined.CAPEM)
	for _, ca := range theirs {
		if !slices.ContainsFunc(own, ca.Equal) {
			return false
		}
	}
	return err == nil
}

// checkNotFormer refuses a registration that would give a lost cluster's IDs to the pods of a joined one. The settings
// suffice, because the join's keys may be older than its tokens. A CA does not, because clusters can share one.
// Clones even share a key, but a token is not the join's if only c is registered with its issuer, or if ruleOutClones
// has told the two apart.
func (v *Verifier) checkNotFormer(c *cluster, issuer string) error {
	for _, joined := range c.joinsHere {
		ownIssuer := slices.Contains(c.Issuers(), issuer) && !slices.Contains(joined.Issuers(), issuer)
		clone := joined.api != nil && joined.api.joined.notHome.Load()
		if joined.Name == v.cfg.HomeCluster || (!ownIssuer && !clone && c.findsKeyOf(joined)) {
			return fmt.Errorf("the members seem to run in the joined cluster %q. Check kubernetes.cluster (chart: "+
				"cluster), and see %s", joined.Name, LostClusterGuide)
		}
	}
	return nil
}

// findsKeyOf also compares the keys of c's API server. Static keys, or those at another URL, stay the lost cluster's.
// An API server may withhold the key that signs, or leave it to its issuer, so the members' own token counts too.
func (c *cluster) findsKeyOf(joined *cluster) bool {
	if c.sharesKey(joined) {
		return true
	}
	if joined.keys == nil {
		return false
	}
	if c.api.own.current().shares(joined.keys.current()) {
		return true
	}

	t := c.membersToken()
	return t != nil && joined.keys.signed(t)
}

// ruleOutClones keeps the members' own cluster in use beside a joined clone, which has its CA, key and issuer. They are
// two clusters if only the members' API server has the token's pod. That one is asked last, so that a pod which ends
// between the two questions proves nothing. A join that does not answer stays under suspicion.
func (v *Verifier) ruleOutClones(ctx context.Context, c *cluster, t *token) {
	if !t.claims.namesPod() || v.checkNotFormer(c, t.claims.Issuer) == nil {
		return
	}

	pod := t.claims.proven(c.Name)
	for _, joined := range c.joinsHere {
		if joined.api == nil || joined.Name == v.cfg.HomeCluster || !c.findsKeyOf(joined) {
			continue
		}
		if there, err := joined.api.podExists(ctx, pod.Namespace, pod.PodName, pod.PodUID); there || err != nil {
			continue
		}
		if here, _ := c.api.podExists(ctx, pod.Namespace, pod.PodName, pod.PodUID); here {
			joined.api.joined.notHome.Store(true)
		}
	}
}

// CheckNotMoved checks that what the members find with a cluster's kubeconfig, such as a request for a certificate or a
// secret, belongs to the cluster of that name. After a restore into a joined cluster, it does not. Verify makes the
// same check for tokens. The error wraps identity.ErrUnavailable, and also ErrMoved if the check found a move.
func (v *Verifier) CheckNotMoved(ctx context.Context, name string) error {
	all := v.clusters.Load().all
	i := slices.IndexFunc(all, func(c *cluster) bool { return c.Name == name })
	if i < 0 {
		return fmt.Errorf("%w: Kubernetes cluster %q is not registered", identity.ErrUnavailable, name)
	}
	c := all[i]
	if len(c.joinsHere) == 0 {
		return nil
	}

	// No token has caused a fetch, and the member may have just started.
	if c.keys != nil && len(c.keys.current()) == 0 {
		if err := c.keys.renew(ctx); err != nil {
			return err
		}
	}
	if own := c.api.own; len(own.current()) == 0 {
		// Registered keys and token review both work even if the API server withholds these, or publishes none.
		err := own.renew(ctx)
		withheld := errors.Is(err, errForbidden) || errors.Is(err, errNotPublished)
		if err != nil && (!withheld || !c.issuedMembersToken()) {
			return err
		}
	}
	if len(c.api.issuers()) == 0 {
		_ = c.api.refreshIssuer(ctx) // without an issuer, the check is only stricter
	}
	issuer := ""
	if issuers := c.api.issuers(); len(issuers) > 0 {
		issuer = issuers[len(issuers)-1]
	}

	if err := v.checkNotFormer(c, issuer); err != nil {
		err = fmt.Errorf("%w: Kubernetes cluster %q gets no identities: %w", identity.ErrUnavailable, name, err)
		return withCause{err, ErrMoved}
	}
	return nil
}

// ClustersChanged returns a channel that is closed when SetClusters has next replaced the clusters.
func (v *Verifier) ClustersChanged() <-chan struct{} { return v.set.Changed() }

// issuedMembersToken reports whether the members' token has one of c's issuers and, if c has keys, its signature.
// Without the API server's keys, nothing else shows that the kubeconfig still leads to c.
func (c *cluster) issuedMembersToken() bool {
	t := c.membersToken()
	if t == nil || !slices.Contains(c.Issuers(), t.claims.Issuer) {
		return false
	}
	return c.keys == nil || c.keys.signed(t)
}

// membersToken returns the JWT in c's kubeconfig, or nil if there is none.
func (c *cluster) membersToken() *token {
	client, err := c.api.client()
	if err != nil {
		return nil
	}
	return client.ownJWT()
}

// findTwin returns a fault that wraps a *TwinError if c seems to be registered under another name too. rejects
// says that c accepts no token for that reason.
func (v *Verifier) findTwin(set *clusterSet, c *cluster) (rejects bool, fault error) {
	for _, other := range set.all {
		if other == c || !c.sharesKey(other) {
			continue
		}

		twin := probe.Certain.On(&TwinError{Other: other.Name, Survivor: survivorOf(c, other)})
		switch m := set.move; {
		case m != nil && c == m.home && v.usesHomeKubeconfig(other):
			fault = twin
		case m != nil && other == m.home && v.usesHomeKubeconfig(c):
			return true, twin
		case c.Audience == other.Audience && c.hasAnyIssuer(other.Issuers()):
			return true, twin
		case c.leadsTo(other) || other.leadsTo(c):
			fault = twin
		}
	}
	return false, fault
}

func (c *cluster) sharesKey(other *cluster) bool {
	a, b := c.signers(), other.signers()
	return a != nil && b != nil && a.current().shares(b.current())
}

func (c *cluster) hasAnyIssuer(issuers []string) bool {
	return slices.ContainsFunc(c.Issuers(), func(issuer string) bool { return slices.Contains(issuers, issuer) })
}

// followsMembers reports whether the registration leads to whichever API server the members' surroundings name.
func (c *cluster) followsMembers() bool { return c.api != nil && !c.Joined() }

// leadsTo reports whether c's kubeconfig leads to an API server with the issuer of a cluster that has no kubeconfig
// file.
func (c *cluster) leadsTo(other *cluster) bool {
	// An operator may register a cluster a second time, with its own audience. A join refuses the members' cluster.
	onPurpose := !other.Joined() && c.Audience != other.Audience
	return c.followsMembers() && !other.followsMembers() && !onPurpose && other.hasAnyIssuer(c.api.issuers())
}

// survivorOf returns the name of the twin that still means what it did before a restore, or "".
func survivorOf(a, b *cluster) string {
	switch {
	case a.followsMembers() == b.followsMembers():
		return ""
	case a.followsMembers():
		return b.Name
	}
	return a.Name
}
