package agent

import (
	"crypto/x509"
	"slices"
	"time"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/state"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/attestor/node"
)

// Admitted reports whether the file at path is that of an agent that is on record by its lasting key: it can start
// without its join token.
func Admitted(path string) bool {
	if path == "" {
		return false
	}
	f, _, err := state.ReadKeyFile(path)
	return err == nil && f.SPIFFEID != ""
}

// SavedPins returns the CA pins of the roots that the key file at path holds, or nil if it cannot read them.
func SavedPins(path string) (pins []string) {
	f, _, err := state.ReadKeyFile(path)
	if err != nil {
		return nil
	}
	saved := f.Bundles()
	if saved == nil {
		return nil
	}

	for _, der := range saved.Own.X509 {
		if root, err := x509.ParseCertificate(der); err == nil {
			pins = append(pins, node.Pin(root.RawSubjectPublicKeyInfo))
		}
	}
	return pins
}

// domainFiles returns the files in which an agent with a join token saves a trust domain that is not configured.
func (c *Config) domainFiles() []string {
	if _, join := c.Credential.(*joinToken); !join || !c.TrustDomain.IsZero() {
		return nil
	}
	return slices.DeleteFunc([]string{c.KeyFile, c.StateDir}, func(path string) bool { return path == "" })
}

// completeFromKeyFile completes the configuration from the key file of an earlier run. The file with the join token may
// be gone, and the authority of the token's pin may have been retired.
func (c *Config) completeFromKeyFile() (*trust.Bundles, string) {
	if c.lastingKeyFile() == "" {
		return nil, ""
	}
	f, _, err := state.ReadKeyFile(c.KeyFile)
	if err != nil {
		return nil, "" // Run says so
	}
	t := f.Bundles()
	if t != nil && !c.TrustDomain.IsZero() && t.Domain != c.TrustDomain {
		return nil, ""
	}
	if len(c.Servers) == 0 {
		c.Servers = f.Members
	}
	if c.Pin == "" && c.Bundle == nil && c.Roots == nil {
		c.Pin = f.Pin
	}
	return t, f.Pin
}

// lastingCredential returns the credential that readmits the agent, or nil. For secret see state.KeyFile.Credential.
func (a *Agent) lastingCredential(secret string) Credential {
	key, name := a.keyFile.Credential(secret)
	if key == nil {
		return nil
	}
	return &keyCredential{pair: key, name: name, isSecret: secret != ""}
}

// resume combines the key file with the state folder. It runs after both were read, and before anything else.
func (a *Agent) resume(now time.Time) {
	if err := a.keyFile.CheckOwner(); err != nil {
		a.log.Warn("the agent has no persistent key, so it may need a new join token after a reboot. Check key_file",
			"error", err)
	}
	id, members := a.keyFile.LastRun()
	if a.link.Members() == nil && a.before.Load() != nil {
		a.setMembers(members)
	}
	// after a reboot or a lost state folder, the SVIDs handed out earlier are unknown
	if a.own.Load() == nil && id != "" {
		a.cache.MarkUsesUnknown(now)
	}
	a.registerKeySoon(now)
}

// keySoon is the period within which an agent registers an unrecorded lasting key. It spreads the load after a rolling
// upgrade.
const keySoon = time.Minute

// registerKeySoon moves the renewal of the agent's SVID forward if its lasting key is not on record. The renewal
// registers the key, which must happen before the next reboot.
func (a *Agent) registerKeySoon(now time.Time) {
	o := a.own.Load()
	if o == nil || a.keyFile.PublicKey() == nil || a.keyFile.ID() == o.ID.String() {
		return
	}
	a.renewOwnBy(o, now.Add(batching.Spread(min(keySoon, o.NotAfter.Sub(now)/10))))
}
