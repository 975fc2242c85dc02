package databases

import (
	"context"
	"encoding/pem"
	"fmt"
	"slices"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/effects"
)

// This file judges what a change of a database's settings does to the logins of Vault clients.

// maxHarmless bounds settings.Harmless.
const maxHarmless = 1000

// harmlessChange says that a Vault client's login with the stamp From is still extended under the settings with the
// stamp To. The stamp is a hash, so only the change itself can tell what it has changed.
type harmlessChange struct {
	From string `json:"from"` // empty for the leases that have no stamp
	To   string `json:"to"`
}

// extendsClient returns the test of whether these settings let a Vault client keep its login.
func (c *settings) extendsClient() func(*secret.Lease) bool {
	current := c.stamp() // once, because it parses the CA
	return func(l *secret.Lease) bool {
		stamp := stampOf(l)
		return stamp == current || (stamp == "" && !c.Changed) ||
			slices.Contains(c.Harmless, harmlessChange{stamp, current})
	}
}

// cutsShort returns the test of whether a Vault client's login expires early because of these settings.
func (c *settings) cutsShort() func(*secret.Lease) bool {
	extends := c.extendsClient()
	return func(l *secret.Lease) bool { return c.hasAgeLeft(l) && !extends(l) }
}

// mayHaveOtherLimit reports whether the login has lived through a harmless change, even one that was undone.
func (c *settings) mayHaveOtherLimit(l *secret.Lease) bool {
	return slices.ContainsFunc(c.Harmless, func(h harmlessChange) bool { return h.From == stampOf(l) })
}

// inherit fills in what the new settings c must know about old and its leases. It keeps the earlier harmless changes,
// so that undoing a harmful one restores the extensions.
func (c *settings) inherit(old *settings, leases []*secret.Lease) {
	before, after := old.stamp(), c.stamp()
	c.Changed = old.Changed || before != after

	// The value says whether old extends such logins. A login with old's own stamp may be in the making.
	inUse, extends := map[string]bool{before: true}, old.extendsClient()
	for _, l := range leases {
		inUse[stampOf(l)] = extends(l)
	}
	c.Harmless = slices.DeleteFunc(slices.Clone(old.Harmless), func(h harmlessChange) bool {
		_, used := inUse[h.From]
		return !used
	})
	if before == after || !c.isHarmlessAfter(old) {
		return
	}

	for stamp, extended := range inUse {
		if change := (harmlessChange{stamp, after}); extended && !slices.Contains(c.Harmless, change) {
			c.Harmless = append(c.Harmless, change)
		}
	}
	c.Harmless = c.Harmless[max(0, len(c.Harmless)-maxHarmless):]
}

// isHarmlessAfter reports whether only the connection limit has changed, or certificates were added to the CA.
func (c *settings) isHarmlessAfter(old *settings) bool {
	rest := *c
	rest.Connections = old.Connections
	if includesCA(c.CA, old.CA) {
		rest.CA = old.CA
	}
	return rest.stamp() == old.stamp()
}

// onlyRestricts reports whether whatever is not harmless in the change takes access away: it turns TLS on, removes
// certificates from the CA, or turns --act-as-group off.
func (c *settings) onlyRestricts(old *settings) bool {
	rest := *c
	if old.NoTLS && !c.NoTLS {
		rest.NoTLS, rest.CA = old.NoTLS, old.CA
	}
	if includesCA(old.CA, c.CA) {
		rest.CA = old.CA
	}
	if old.ActAsGroup {
		rest.ActAsGroup = true
	}
	return rest.isHarmlessAfter(old)
}

// includesCA reports whether all has every certificate of part. An empty CA stands for the system's roots, which
// cannot be compared with a file.
func includesCA(all, part string) bool {
	has := map[string]bool{}
	for block, rest := pem.Decode([]byte(all)); block != nil; block, rest = pem.Decode(rest) {
		has[string(block.Bytes)] = true
	}
	for block, rest := pem.Decode([]byte(part)); block != nil; block, rest = pem.Decode(rest) {
		if !has[string(block.Bytes)] {
			return false
		}
	}
	return part != ""
}

// countCutShort counts the live logins of Vault clients that old would extend, and c would not.
func (s *Service) countCutShort(name string, old, c *settings) (n int) {
	extended, cutShort, now := old.extendsClient(), c.cutsShort(), s.cfg.Now()
	for _, l := range s.cfg.State.Leases(name) {
		if l.RenewOnly && l.Ending == "" && now.Before(l.ExpiresAt) && extended(l) && cutShort(l) {
			n++
		}
	}
	return n
}

// judgeChange completes the settings c, which replace old, or nil. If they cut Vault clients off, it refuses them
// unless that is accepted. It only warns of a move or a restriction, because those must work during an incident.
func (s *Service) judgeChange(ctx context.Context, name string, old, c *settings,
	moved bool) (warnings []string, _ error) {
	if old == nil { // the leases of an abandoned database with this name may still be there
		c.Changed = len(s.logins(name)) > 0
		return nil, nil
	}
	c.inherit(old, s.logins(name))
	n := s.countCutShort(name, old, c)
	if n == 0 {
		return nil, nil
	}

	harm := fmt.Sprintf("%s no longer be extended, and a client that cannot switch logins, such as Spring Cloud "+
		"Vault, will lose the database", prose.Count(n, "login of a Vault client will", "logins of Vault clients will"))
	if !moved && !c.onlyRestricts(old) {
		var r effects.Report
		r.Refuse(warning.VaultLoginsExpire, "%s. To avoid that, add the database with the new settings under another "+
			"name, and move those clients to it", harm)
		if err := r.Decide(ctx); err != nil {
			return nil, err
		}
	}
	return []string{harm + ". Restart those clients before their logins expire. To list them, run: `countersign " +
		"database leases " + name + "`"}, nil
}
