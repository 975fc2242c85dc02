package write

import (
	"strings"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// Replaced returns what the audit record of an authorized change must say about the old record, so that the teams that
// saw that record see the change.
func (c *Change) Replaced() audit.Details {
	switch old := c.Old.(type) {
	case *identity.Entry:
		return audit.Details{
			{Key: "old_id", Value: old.SPIFFEID},
			{Key: "old_selectors", Value: strings.Join(api.SelectorsToWire(old.Selectors), " ")},
		}
	case *identity.Intention:
		if next, ok := c.New.(*identity.Intention); ok { // the subjects do not tell sources from destinations
			return audit.Details{{Key: "old_to", Value: string(old.To)}, {Key: "to", Value: string(next.To)}}
		}
	case *identity.ACMEAccount:
		return audit.Details{{Key: "old_id", Value: old.SPIFFEID}}
	case *identity.RoleBinding:
		return audit.Details{{Key: "old_role", Value: string(old.Power())}}
	}
	return nil
}
