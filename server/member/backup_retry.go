package member

import (
	"errors"
	"strings"

	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/task/probe"
)

// backupRisksCredential reports whether repeating a failed backup could lock or use up a credential.
//
// Each backup opens its key with a new Vault client, which knows nothing of earlier attempts. Vault locks an AppRole
// after five rejected logins, and that would keep every member from restarting. An HSM needs no such care, because
// m.pins does not repeat a PIN that was refused.
func (m *member) backupRisksCredential(err error) bool {
	if !strings.HasPrefix(m.backupKeyURI(), "transit:") {
		return false
	}
	return vault.SecretIDRejected(err) || m.backupTokenIsLimited()
}

// backupTokenIsLimited reports whether the probes have found a token in token_file that has a limited number of uses.
func (m *member) backupTokenIsLimited() bool {
	limited := func(id probe.ID) bool { return errors.Is(m.probes.Result(id).Err, vault.ErrLimited) }
	return m.c.Seal.Vault.TokenFile != "" && (limited(backupKeyID()) || limited(sealKeyID()))
}
