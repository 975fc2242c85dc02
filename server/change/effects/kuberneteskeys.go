package effects

import (
	"slices"
	"strings"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// This file warns before a change takes a transit key from a KMS provider, because that stops a Kubernetes cluster.

func usesKey(can []secret.Capability) []secret.Capability {
	return slices.DeleteFunc(slices.Clone(can), func(c secret.Capability) bool {
		return c != secret.Encrypt && c != secret.Decrypt
	})
}

// keepKubernetesPolicy judges the replacement of old by n, which may be nil.
func (p *plan) keepKubernetesPolicy(old, n *secret.Policy) {
	if dropped := usesKey(without(allowed(old), allowed(n))); len(dropped) > 0 {
		related, _ := p.policiesOverlapping(old.Prefix, old.ID)
		if len(p.widerAllowances(old, related, dropped)) == 0 {
			p.warnOfKubernetesKeys(old.Prefix, string(old.ID))
		}
	} else if len(usesKey(without(denied(n), denied(old)))) > 0 {
		p.warnOfProviders(n.Prefix, n.ID)
	}
}

// keepKubernetesEntry judges the deletion of an entry.
func (p *plan) keepKubernetesEntry(old *identity.Entry) {
	id := old.SPIFFEID
	// The deleted entry is still among those that give the ID.
	if another := slices.Equal(p.view.GivenIDs(id, 2), []string{id, id}); !another && !strings.Contains(id, "{") {
		p.warnOfProviders(secret.TransitPrefix, identity.Pattern(id))
	}
}

// warnOfProviders warns of the keys below the prefix that these IDs may use.
func (p *plan) warnOfProviders(prefix string, id identity.Pattern) {
	related, _ := p.policiesOverlapping(prefix, id)
	for _, x := range related {
		if len(usesKey(allowed(x))) == 0 {
			continue
		}
		if secret.Covers(prefix, x.Prefix) {
			p.warnOfKubernetesKeys(x.Prefix, string(id))
		} else {
			p.warnOfKubernetesKeys(prefix, string(id))
		}
	}
}

func (p *plan) warnOfKubernetesKeys(prefix, id string) {
	if !strings.HasPrefix(prefix, secret.TransitPrefix) {
		return
	}
	for _, key := range p.cfg.KubernetesKeys(prefix) {
		p.warn(LocksOut, warning.KubernetesKey, "transit key %s encrypts the Secrets of a Kubernetes cluster. If the "+
			"KMS provider runs as %s, this change makes the API servers unready", key, id)
	}
}
