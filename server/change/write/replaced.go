package write

import (
	"strings"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/server/change/manifest"
)

// Describe returns the details that the audit record of an authorized change has beyond those of its call.
func (p *Path) Describe(c *Change) audit.Details { return p.describe(c, c.New) }

// describe takes the new record as it was stored. A kind that export does not print has no versions.
func (p *Path) describe(c *Change, stored any) audit.Details {
	details := c.replaced()
	if before := manifest.Version(c.Old); before != "" {
		details = append(details, audit.Detail{Key: audit.BeforeKey, Value: before})
	}
	if after := manifest.Version(stored); after != "" {
		details = append(details, audit.Detail{Key: audit.AfterKey, Value: after})
	}

	old, _ := c.Old.(*identity.Intention)
	if next, _ := stored.(*identity.Intention); old != nil && next != nil {
		if names := intention.ChangedHeaders(old, next); len(names) > 0 {
			details = append(details, audit.Detail{Key: audit.ChangedHeadersKey, Value: strings.Join(names, " ")})
		}
	}
	return details
}

// replaced returns what the audit record must say about the old record, so that the teams that saw that record see the
// change.
func (c *Change) replaced() audit.Details {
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
