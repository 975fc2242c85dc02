package adapt

import (
	"fmt"
	"iter"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/internal/state/pages"
	"countersign.io/countersign/secret"
)

// These methods replace the indexes of the store by reading all records.

func (o older) scanTagged(table origin.Table, tag uint32) (names []string) {
	state := o.records()
	switch table {
	case origin.Entries:
		for e := range pages.All(state.Entries) {
			names = append(names, e.ID)
		}
	case origin.Agents:
		for a := range pages.All(state.Agents) {
			names = append(names, a.ID)
		}
	case origin.Accounts:
		for _, a := range or[authn.Accounts](o.accounts, o).ACMEAccounts() {
			names = append(names, a.Name)
		}
	case origin.EndedNodes:
		return origin.OfEndedNodes(state.KubeClusters(), pages.All(state.Agents))[tag]
	default:
		panic(fmt.Sprint("no table ", table))
	}
	return names
}

func (o older) scanEntries(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry] {
	var found []*identity.Entry
	for e := range pages.All(o.records().Entries) {
		if wanted(e.SPIFFEID) {
			found = append(found, e)
		}
	}
	return slices.Values(found)
}

func (o older) scanTTLs() (x509, jwt time.Duration) {
	if state, ok := o.given.(interface {
		Entries(after string, limit int) ([]*identity.Entry, string)
	}); ok {
		for e := range pages.All(state.Entries) {
			x509, jwt = max(x509, e.X509TTL), max(jwt, e.JWTTTL)
		}
	}
	return x509, jwt
}

func (o older) scanDownstreams(id string) (found []*identity.Entry) {
	for e := range o.scanEntries(func(given string) bool { return given == id }) {
		if e.Downstream {
			found = append(found, e)
		}
	}
	return found
}

func (o older) scanPolicies(prefix string, id identity.Pattern) (*secret.Policy, bool) {
	if state, ok := o.given.(interface{ SecretPolicies() []secret.Policy }); ok {
		for _, p := range state.SecretPolicies() {
			if p.Prefix == prefix && p.ID == id {
				return &p, true
			}
		}
	}
	return nil, false
}
