package kube

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/internal/text/shellword"
)

// A cluster that is registered with a JWKS stops working when it changes its signing key. Its old tokens are accepted
// for another hour or so, and operators should hear of it in that time.

// followKeys is the cure for fixed keys that no longer fit. It must stay short, because members cut the problems that
// they report to each other at 256 bytes.
func followKeys(cluster string) string {
	return "register the new JWKS or a --jwks-url, or run: `countersign kube join " + shellword.Quote(cluster) + " " +
		"--replace`"
}

// noteUnknownKey records that an agent has shown a token of its own cluster's issuer, whose key is not among the fixed
// ones.
func (t *token) noteUnknownKey(registered []*cluster, now time.Time) {
	for _, c := range registered {
		if t.shown.byAgentOf(c.Name) && c.hasFixedKeys() && len(c.keys.find(t.kid)) == 0 {
			c.outcomes.mu.Lock()
			c.outcomes.unknownKey, c.outcomes.unknownKeyAt = t.kid, now
			c.outcomes.mu.Unlock()
		}
	}
}

func (c *cluster) hasFixedKeys() bool { return c.keys != nil && c.keys.url == "" }

// outdatedKeys returns an error if the cluster is known to have a key that its fixed keys lack.
func (c *cluster) outdatedKeys(now time.Time) error {
	if !c.hasFixedKeys() {
		return nil
	}
	if c.api != nil {
		for _, kid := range slices.Sorted(maps.Keys(c.api.own.current())) {
			if len(c.keys.find(kid)) == 0 {
				return fmt.Errorf("the API server publishes signing key %s, which is not in the cluster's registered "+
					"JWKS. To fix this, %s",
					short(kid), followKeys(c.Name))
			}
		}
	}
	c.outcomes.mu.Lock()
	kid, at := c.outcomes.unknownKey, c.outcomes.unknownKeyAt
	c.outcomes.mu.Unlock()
	if at.IsZero() || now.Sub(at) > refusalTTL || len(c.keys.find(kid)) > 0 {
		return nil
	}
	return fmt.Errorf("agents present tokens signed by key %s, which is not in the cluster's registered JWKS. To fix "+
		"this, %s", short(kid), followKeys(c.Name))
}
