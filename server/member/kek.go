package member

import (
	"fmt"
	"time"

	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/task/probe"
)

// A member whose seal key is in another service waits for it at the start, and warns early if the next start
// would lack it.

// reportKEKWait records why the start waits for the seal key; nil ends the wait.
func (m *member) reportKEKWait(err error) {
	if err == nil {
		m.kekWait.Store(nil)
		return
	}
	text := err.Error()
	if was := m.kekWait.Swap(&text); was == nil || *was != text {
		m.log.Warn("waiting for the seal key (seal.key), which this member needs to start",
			"seal_key", m.c.Seal.Key, "error", err)
	}
}

// keyringTrouble says so if the next start could not open the keyring.
func (m *member) keyringTrouble() []string {
	r := m.probes.Result(sealKeyID())
	if r.State != probe.StateFailing {
		return nil
	}
	return []string{fmt.Sprintf("the seal key cannot decrypt the keyring (since %s). The member "+
		"still runs, but do not restart it until this is fixed: %v", r.FailingSince.UTC().Format(time.RFC3339), r.Err)}
}

// sealTrouble lists the problems that will soon prevent this member's next start.
func (m *member) sealTrouble() []string {
	if s := tokenExpiryWarning("seal.vault", m.data.Vault); s != "" {
		return []string{s}
	}
	return nil
}

// tokenExpiryWarning says that somebody must write another token for Vault into its file.
func tokenExpiryWarning(setting string, client *vault.Client) string {
	if client == nil {
		return ""
	}
	end := client.Ending()
	if end.IsZero() {
		return ""
	}
	return fmt.Sprintf("the Vault token in %s.token_file expires at %s and can no longer be renewed. Write a new "+
		"token to the file",
		setting, end.UTC().Format(time.RFC3339))
}
