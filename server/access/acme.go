package access

import (
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

// Whoever gets the binding key of an ACME account gets its ID, as if they had minted it. So an account never gives a
// privileged ID, and gives a guarded one only if its keys went to the role security.

// CheckACMEAccount holds whatever the order in which the account, the admin and the guard were made.
func (s *Service) CheckACMEAccount(a *identity.ACMEAccount) error {
	if s.isPrivileged(a.SPIFFEID) {
		return fmt.Errorf("%w: an ACME account cannot use the ID %s, because that ID belongs to an admin or a "+
			"downstream cluster",
			identity.ErrDenied, a.SPIFFEID)
	}
	if keyedByOthers(a) && s.isGuarded(a.SPIFFEID) {
		return fmt.Errorf("%w: this ACME account cannot use %s. That ID has access to guarded secrets (--guarded), "+
			"but %s",
			identity.ErrDenied, a.SPIFFEID, rekeyAdvice(a))
	}
	return nil
}

func keyedByOthers(a *identity.ACMEAccount) bool { return a.KeyID != "" && !a.BySecurity }

func rekeyAdvice(a *identity.ACMEAccount) string {
	return fmt.Sprintf("the key of ACME account %s was given to an admin without the role security. An admin with "+
		"that role can replace the key, which also removes the account's clients: `countersign acme account rekey %s`",
		a.Name, shellword.Quote(a.Name))
}

// checkGuardOfAccounts refuses a guard that would take the ID from the clients of an account.
func (s *Service) checkGuardOfAccounts(p identity.Pattern) error {
	if a := s.currentGuards().looseAccounts()[p]; a != nil {
		return fmt.Errorf("%w: cannot add a guarded secret policy (--guarded) for %s, because %s",
			identity.ErrPrecondition, p, rekeyAdvice(a))
	}
	return nil
}
