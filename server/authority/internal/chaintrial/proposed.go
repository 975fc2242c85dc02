package chaintrial

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
)

// This file tries a record that is about to be written against the chain that signs today. Package ca refuses the
// names that a constraint forbids. What only some libraries reject is a warning, because the certificate works in the
// others, and the cluster cannot know which of them its clients use.

// EntryWarnings says which libraries would reject an entry's X.509-SVIDs because of its names.
func (t *Trial) EntryWarnings(active *identity.Authority, e *identity.Entry) []string {
	if len(e.DNSNames) == 0 && len(e.IPAddresses) == 0 && e.CommonName == "" {
		return nil
	}
	return t.tryProposed(active, "this entry's certificates", namesOfEntry(e))
}

// AccountWarnings is EntryWarnings for the certificates of an ACME account.
func (t *Trial) AccountWarnings(active *identity.Authority, a *identity.ACMEAccount) []string {
	return t.tryProposed(active, "some of this account's certificates", ordersOfAccount(a)...)
}

func (t *Trial) tryProposed(active *identity.Authority, subject string, all ...identity.Issuance) (warnings []string) {
	memo := &t.proposed
	memo.mu.Lock()
	defer memo.mu.Unlock()
	if memo.pair != [2]string{active.ID, active.ID} {
		c, err := t.readChain(active)
		if err != nil || memo.reset(active, active, change{c, c}) != nil {
			return nil // the record is not to blame, and check reports the chain
		}
	}
	if !memo.chains.next.constrains {
		return nil
	}

	for _, names := range all {
		for _, b := range memo.tryVerifiers(names) {
			// Few people know that their proxies use that library.
			verifiers := strings.Replace(listOf(b.Verifiers), nameconstraint.BoringSSL, "BoringSSL (as in Envoy)", 1)
			text := fmt.Sprintf("%s will be rejected by %s, because %s. If a client uses such a library, change the "+
				"names, or %s", subject, verifiers, b.reason, changeConstraints)
			if !b.Minor() && !slices.Contains(warnings, text) {
				warnings = append(warnings, text)
			}
		}
	}
	return warnings
}
