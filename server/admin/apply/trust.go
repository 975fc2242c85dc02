package apply

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/identities/providers"
)

// This file holds the kinds that decide whom the cluster trusts.

// keepPublic leaves only public keys in a CA file and a key set. An earlier release may have stored more.
func keepPublic(ca, jwks *[]byte) {
	keys := pubkeys.Keys{CA: *ca, JWKS: *jwks}.Public()
	*ca, *jwks = keys.CA, keys.JWKS
}

func kubeClusters() *kind[identity.KubeCluster] {
	return &kind[identity.KubeCluster]{
		list: func(st State) []*identity.KubeCluster { return pointers(st.KubeClusters()) },
		redact: func(k *identity.KubeCluster) {
			keepPublic(&k.CAPEM, &k.JWKS)
			k.Credential = identity.KubeCredential{}
		},
		writes: func(x *run) *write.Kind[identity.KubeCluster] {
			writes := x.future.operator.KubeClusters(&adminv1.KubeCluster{Try: !x.options.Untried})
			plan := writes.Plan
			writes.Plan = func(ctx context.Context, r *effects.Report,
				old, next *identity.KubeCluster) (write.Write[identity.KubeCluster], error) {
				if err := checkAccessKept(old, next); err != nil {
					return nil, err
				}
				if old == nil && next != nil {
					if err := checkNotLost(next, x.state.KubeClusters(), x.future.view.KubeClusters()); err != nil {
						return nil, err
					}
				}
				return plan(ctx, r, old, next)
			}
			return writes
		},
		normalize: func(x *run, r *identity.KubeCluster) (*identity.KubeCluster, error) {
			if _, _, err := pubkeys.OfKube(r).Accept(); err != nil {
				return nil, err
			}
			next := api.KubeClusterFromWire(api.KubeClusterToWire(r))
			return next, identity.CheckKubeCluster(x.cfg.TrustDomain, next)
		},
		key: func(k *identity.KubeCluster) string { return k.Name },
	}
}

// checkAccessKept refuses an update that discards the members' token for a joined cluster, or replaces a working
// registration with a join that has none. No file has that token, so no later apply could repair the damage. Such a
// file is usually an old export. Deleting a cluster stays possible, because that is how files end the trust in it.
func checkAccessKept(old, next *identity.KubeCluster) error {
	if old == nil || next == nil {
		return nil
	}

	const outdated = `If the file is out of date, copy the cluster from the output of "countersign export"`
	name := shellword.Quote(old.Name)
	stored := *next
	stored.CAPEM = pubkeys.OfKube(next).Replacing(pubkeys.OfKube(old)).CA

	switch hasToken := len(old.Credential.SealedToken) > 0; {
	case hasToken && !next.Joined():
		return fmt.Errorf("%w: this change would undo \"countersign kube join %s\", and discard the members' token "+
			"for that cluster. %s. To end the join, first run \"countersign kube add NAME\" with --replace",
			identity.ErrPrecondition, name, outdated)
	case hasToken && !old.SameAPIServer(&stored):
		return fmt.Errorf("%w: the file has another address or CA for the API server of Kubernetes cluster %s, so "+
			"the members would discard their token for it. %s. To change the address or CA, use \"countersign kube "+
			"join %[2]s\" with --api-server or --ca-file", identity.ErrPrecondition, name, outdated)
	case !old.Joined() && next.Joined():
		return fmt.Errorf("%w: the file says that Kubernetes cluster %s is joined, but the members have no token for "+
			"it, so its pods would lose their identities. %s, and remove any cluster that is no longer there. "+
			"Otherwise, first run \"countersign kube join %[2]s\" with --replace",
			identity.ErrPrecondition, name, outdated)
	}
	return nil
}

// checkNotLost keeps an old export from registering a lost cluster again, after the members have taken over a joined
// one. Its kubeconfig now leads to the surviving cluster, whose pods would be rejected or get the lost cluster's IDs.
// Another issuer is no protection, because the members would advise correcting it.
//
// Files may register a cluster twice on purpose, each time with its own audience. The only trace of a takeover is the
// default ID of the join, which begins with the cluster's name.
func checkNotLost(added *identity.KubeCluster, before, after []identity.KubeCluster) error {
	if added.Kubeconfig == "" || added.Joined() {
		return nil
	}

	for _, k := range after {
		existed := slices.ContainsFunc(before, func(old identity.KubeCluster) bool { return old.Name == k.Name })
		wasJoined := k.DefaultID == "/"+k.Name+identity.DefaultKubeID
		if existed && wasJoined && k.Kubeconfig == added.Kubeconfig {
			return fmt.Errorf("%w: Kubernetes cluster %s has the kubeconfig of %s, so the pods of %[3]s "+
				"could be rejected or get the IDs of %[2]s. If %[2]s was lost, remove it from the file. To register "+
				"one cluster twice, first run \"countersign kube add NAME\"",
				identity.ErrPrecondition, added.Name, k.Name)
		}
	}
	return nil
}

func identityProviders() *kind[identity.Provider] {
	return &kind[identity.Provider]{
		list:      func(st State) []*identity.Provider { return pointers(st.Providers()) },
		redact:    func(p *identity.Provider) { keepPublic(&p.CAPEM, &p.JWKS) },
		writes:    func(x *run) *write.Kind[identity.Provider] { return x.cfg.Providers.Kind(x.future.providers) },
		normalize: func(_ *run, p *identity.Provider) (*identity.Provider, error) { return providers.Normalize(p) },
		key:       func(p *identity.Provider) string { return p.Name },
	}
}

func teamScopes() *kind[identity.Scope] {
	return &kind[identity.Scope]{
		list:   func(st State) []*identity.Scope { return pointers(st.Scopes()) },
		writes: func(x *run) *write.Kind[identity.Scope] { return x.cfg.Scopes.Kind(x.future.view) },
		normalize: func(x *run, s *identity.Scope) (*identity.Scope, error) {
			next, err := scope.Normalize(x.cfg.TrustDomain, *s)
			return &next, err
		},
		key: func(s *identity.Scope) string { return s.Name },
	}
}

func roleBindings() *kind[identity.RoleBinding] {
	return &kind[identity.RoleBinding]{
		list:   func(st State) []*identity.RoleBinding { return pointers(st.RoleBindings()) },
		writes: func(x *run) *write.Kind[identity.RoleBinding] { return x.cfg.People.Kind(x.future.view) },
		normalize: func(_ *run, b *identity.RoleBinding) (*identity.RoleBinding, error) {
			next := *b
			next.Since, next.Revision = 0, 0
			return &next, identity.CheckRoleBinding(&next)
		},
		key: func(b *identity.RoleBinding) string { return b.Name },
	}
}

// The bundle in a file only starts a federation. The partner then replaces its keys, and an old file must not bring
// back one that was revoked.
func federationRecords() *kind[identity.Federation] {
	return &kind[identity.Federation]{
		list:   func(st State) []*identity.Federation { return pointers(st.Federations()) },
		writes: func(x *run) *write.Kind[identity.Federation] { return x.future.partners.Federations() },
		normalize: func(x *run, f *identity.Federation) (*identity.Federation, error) {
			next := &identity.Federation{
				TrustDomain: f.TrustDomain, URL: f.URL, Profile: f.Profile, EndpointID: f.EndpointID, Bundle: f.Bundle,
				PublishMLDSA: f.PublishMLDSA,
			}
			return next, identity.CheckFederation(x.cfg.TrustDomain, next)
		},
		key: func(f *identity.Federation) string { return f.TrustDomain },
		inherit: func(x *run, p *pairing[identity.Federation]) {
			if p.old.Bundle == nil {
				return
			}
			if p.next.Bundle != nil && p.next.Bundle.Sequence > p.old.Bundle.Sequence {
				x.warnf(warning.BundleKept, p.place, p.accepts,
					"the file has a newer bundle for %s, but apply keeps the stored bundle. To replace it, run: "+
						"`countersign federation update %[1]s --bundle-file FILE`", p.old.TrustDomain)
			}
			p.next.Bundle = p.old.Bundle
		},
	}
}
