package auditwords

import (
	"cmp"
	_ "embed"
	"slices"
	"strings"

	"countersign.io/countersign/audit"
)

// This file picks the changes out of the audit log.

// actionsThatChange is generated like actionsOfCalls. It has the calls that are recorded with an attempt.
//
//go:embed changes.txt
var actionsThatChange string

// notChanges are recorded with an attempt too. An apply only sums up changes that have their own records.
var notChanges = []audit.Action{
	"admin.apply", "admin.save_backup", "admin.save_backup_with_key", "admin.confirm_backup",
}

// ChangeActions returns a filter's actions that select at least all changes.
func ChangeActions() []string { return []string{"admin.", string(audit.WriteSecret)} }

// Changes reduces records to one for each change. It takes the records of several members, each member's in their
// order.
type Changes struct {
	withRefused bool
	isChange    map[audit.Action]bool
	joiner      audit.Joiner
	attempts    map[call][]*audit.Record // those without an outcome so far, oldest first
}

// call names the changes of one kind in one request. Their outcomes come in the order of their attempts.
type call struct {
	member, request string
	action          audit.Action
}

// NewChanges leaves out dry runs, and refused changes unless withRefused is set. A change that has failed counts,
// because one that timed out may still have taken effect.
func NewChanges(withRefused bool) *Changes {
	c := &Changes{
		withRefused: withRefused, attempts: map[call][]*audit.Record{},
		isChange: map[audit.Action]bool{audit.WriteSecret: true},
	}
	for name := range strings.FieldsSeq(actionsThatChange) {
		c.isChange[audit.Action(name)] = !slices.Contains(notChanges, audit.Action(name))
	}
	return c
}

// SelectedBy reports whether an action of a filter, which may be a prefix, selects any change.
func (c *Changes) SelectedBy(action string) bool {
	for name, isChange := range c.isChange {
		hasPrefix := strings.HasSuffix(action, ".") && strings.HasPrefix(string(name), action)
		if isChange && (hasPrefix || string(name) == action) {
			return true
		}
	}
	return false
}

// Add returns the changes whose outcome is known with r.
func (c *Changes) Add(r *audit.Record) []*audit.Record {
	if !c.isChange[r.Action] {
		return nil
	}
	return c.pair(c.joiner.Add(r))
}

// Rest returns what is left after the last record, by time. It has the attempts without an outcome, because a member
// that crashed in between may have made those changes.
func (c *Changes) Rest() []*audit.Record {
	rest := c.pair(c.joiner.Rest())
	for _, attempts := range c.attempts {
		rest = append(rest, attempts...)
	}
	clear(c.attempts)
	slices.SortFunc(rest, func(a, b *audit.Record) int {
		return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.Member, b.Member), cmp.Compare(a.Seq, b.Seq))
	})
	return rest
}

func (c *Changes) pair(events []*audit.Record) (changes []*audit.Record) {
	for _, e := range events {
		key := call{e.Member, e.RequestID, e.Action}
		switch waiting := c.attempts[key]; {
		case e.Details.Get("dry_run") == "true":
			continue
		case e.Outcome == audit.Attempted:
			c.attempts[key] = append(waiting, e)
			continue
		case len(waiting) > 1:
			c.attempts[key] = waiting[1:]
		default:
			delete(c.attempts, key)
		}
		if e.Outcome != audit.Refused || c.withRefused {
			changes = append(changes, e)
		}
	}
	return changes
}
