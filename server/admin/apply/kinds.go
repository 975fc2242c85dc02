package apply

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/identities/acmeaccounts"
)

// kinds has a row for each of manifest.Kinds.
func kinds() []anyKind {
	return []anyKind{
		kubeClusters(), identityProviders(), teamScopes(), roleBindings(), federationRecords(),
		entries(), acmeAccounts(), intentions(), secretPolicies(),
	}
}

func pointers[T any](in []T) []*T {
	out := make([]*T, len(in))
	for i := range in {
		out[i] = &in[i]
	}
	return out
}

// An entry in a file has no ID. It is known by its selectors and its SPIFFE ID, which the store keeps unique.
func entries() *kind[identity.Entry] {
	return &kind[identity.Entry]{
		list:   State.EntriesByAge,
		writes: func(x *run) *write.Kind[identity.Entry] { return x.future.operator.Entries() },
		normalize: func(_ *run, r *identity.Entry) (*identity.Entry, error) {
			wire := api.EntryToWire(r)
			wire.Id, wire.Revision = "", 0
			if err := node.CheckSelectors(wire.Selectors); err != nil {
				return nil, err
			}
			return api.EntryFromWire(wire)
		},
		key:     func(e *identity.Entry) string { return e.ID },
		newKeys: func(x *run, n int) []string { return x.cfg.Operator.Planned(x.state, x.cfg.Access).EntryIDs(n) },
		setKey:  func(e *identity.Entry, id string) { e.ID = id },
		name: func(e *identity.Entry) string {
			return e.SPIFFEID + " for " + strings.Join(api.SelectorsToWire(e.Selectors), " ")
		},
		content: func(e *identity.Entry) string { // a selector is never empty, and has no line break
			return strings.Join(api.SelectorsToWire(e.Selectors), "\n") + "\n\n" + e.SPIFFEID
		},
		similar: func(e *identity.Entry) string { return e.SPIFFEID },
		inherit: func(_ *run, p *pairing[identity.Entry]) { p.next.ID = p.old.ID },

		narrowing: narrowedEntries(),
	}
}

// A file has only the rules of an ACME account. Its key is a secret, so a new account has none until it is rekeyed.
func acmeAccounts() *kind[identity.ACMEAccount] {
	return &kind[identity.ACMEAccount]{
		list:   func(st State) []*identity.ACMEAccount { return pointers(st.ACMEAccounts()) },
		redact: func(a *identity.ACMEAccount) { a.SealedKey, a.Clients = nil, nil },
		writes: func(x *run) *write.Kind[identity.ACMEAccount] { return x.cfg.Accounts.Kind(x.state, x.future.access) },
		normalize: func(x *run, a *identity.ACMEAccount) (*identity.ACMEAccount, error) {
			return acmeaccounts.Parse(x.cfg.TrustDomain, acmeaccounts.Request(a))
		},
		key: func(a *identity.ACMEAccount) string { return a.Name },
		inherit: func(_ *run, p *pairing[identity.ACMEAccount]) { // a guard goes by who got the key
			p.next.ACMEBinding = p.old.ACMEBinding
			p.next.SealedKey = nil
		},
	}
}

// maxIntentionChanges is lower than a transaction's limit. The store indexes rules by a hash, and within one of its
// file's transactions, unordered keys take quadratic time.
const maxIntentionChanges = 25_000

func intentions() *kind[identity.Intention] {
	return &kind[identity.Intention]{
		most: maxIntentionChanges,
		list: func(st State) (all []*identity.Intention) {
			for after, more := "", true; more; more = after != "" {
				var page []*identity.Intention
				page, after = st.Intentions(after, 10_000)
				all = append(all, page...)
			}
			return all
		},
		writes: func(x *run) *write.Kind[identity.Intention] { return write.Intentions(x.state, x.now) },
		normalize: func(x *run, r *identity.Intention) (*identity.Intention, error) {
			next, err := identity.NormalizeIntention(x.cfg.TrustDomain, *r)
			if next.CreatedAt, next.Revision = (time.Time{}), 0; err == nil && r.ID != "" {
				err = identity.CheckIntentionID(r.ID)
			}
			return &next, err
		},
		key: func(r *identity.Intention) string { return r.ID },
		newKeys: func(_ *run, n int) []string {
			ids := make([]string, n)
			for i := range ids {
				ids[i] = rand.Text()
			}
			slices.Sort(ids)
			return ids
		},
		setKey: func(r *identity.Intention, id string) { r.ID = id },
		name:   intentionName, similar: intentionName, perOwner: true,
		content: func(r *identity.Intention) string {
			return fmt.Sprintf("%s %v %q %t", intentionName(r), r.Ports, r.HTTP, r.Shadow)
		},
		inherit: func(_ *run, p *pairing[identity.Intention]) { p.next.ID = p.old.ID },
		deleted: func(r *identity.Intention) audit.Details { return rpc.IntentionDetails(api.IntentionToWire(r)) },

		narrowing:  narrowedIntentions(),
		deniesMore: func(x *run, a, b *identity.Intention) bool { return intention.DeniesMore(a, b, x.now) },
	}
}

func intentionName(r *identity.Intention) string {
	return fmt.Sprintf("%s from %s to %s", r.Action, r.From, r.To)
}

func secretPolicies() *kind[secret.Policy] {
	return &kind[secret.Policy]{
		list:   func(st State) []*secret.Policy { return pointers(st.SecretPolicies()) },
		writes: func(x *run) *write.Kind[secret.Policy] { return write.Policies(x.state, x.future.access) },
		normalize: func(_ *run, r *secret.Policy) (*secret.Policy, error) {
			next, err := secret.Normalize(*r)
			next.Revision = 0
			return &next, err
		},
		key:     (*secret.Policy).Key,
		deleted: func(p *secret.Policy) audit.Details { return rpc.SecretPolicyDetails(write.PolicyToWire(p)) },

		narrowing:  narrowedPolicies(),
		deniesMore: func(_ *run, a, b *secret.Policy) bool { return a.DeniesMore(b) },
	}
}
