package databases

import (
	"context"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
)

// Reasons to end a lease. They are stored in Lease.Ending and decide its severity, so they must not be reworded.
const (
	endExpired  = "it has expired"
	endSpent    = "its job has ended, and the next job needs its place"
	endMissing  = "the database server has lost its login"
	endPodGone  = "its pod is gone"
	endReleased = "its holder revoked it"
	endAbsent   = "its agent was away for too long"
	endDeleted  = "its database is deleted"
)

// severity says what becomes of a login's objects. With any ending, the login is locked and its sessions end at once.
// A lease's ending is only ever replaced by a more severe one.
type severity int

const (
	live severity = iota
	// routine leaves the login its rights until its objects are handed over.
	routine
	// finished is how a migration's pod or Vault client ends, but also a way to shut a thief out. In PostgreSQL it
	// counts as withdrawn, because a session on a replica could use the rights. Elsewhere it counts as routine,
	// because the login's triggers would break for good.
	finished
	// forgotten is like finished, and records that the agent is missing although nobody has evicted it.
	forgotten
	// withdrawn takes the rights at once, whatever depends on them.
	withdrawn
	// deleted also drops a definer.
	deleted
)

func severityOf(ending string) severity {
	switch ending {
	case "":
		return live
	case endExpired, endSpent, endMissing:
		return routine
	case endPodGone, endReleased:
		return finished
	case endAbsent:
		return forgotten
	case endDeleted:
		return deleted
	}
	return withdrawn
}

func keepsRights(l *secret.Lease, engine string) bool {
	if engine == dblogin.PostgreSQL {
		return severityOf(l.Ending) <= routine
	}
	return severityOf(l.Ending) < withdrawn
}

// ForgetAgents ends the leases of absent agents. Call it before their records are removed. That would otherwise count
// as an eviction, and break the triggers of every migration that once ran on those nodes.
func (s *Service) ForgetAgents(ctx context.Context, agents []*identity.Agent) error {
	for _, l := range s.cfg.State.Leases("") {
		id, from := origin.Value(l.Selectors, "agent:id"), origin.Origin{Basis: l.Basis}
		_, tagged := from.Agent()
		served := func(a *identity.Agent) bool { return a.ID == id || (tagged && from.IsAgent(a)) }
		if !slices.ContainsFunc(agents, served) {
			continue
		}
		if err := s.end(ctx, l, endAbsent); err != nil {
			return err
		}
	}
	return nil
}

// end marks a lease, so that the leader ends its login. The mark survives a change of leader, and keeps a create that
// is under way from handing out the password.
func (s *Service) end(ctx context.Context, l *secret.Lease, why string) error {
	for ok := true; ok && severityOf(l.Ending) < severityOf(why); {
		marked := *l
		marked.Ending, marked.Trouble = why, ""
		_, err := s.cfg.State.PutLease(ctx, marked)
		if l, ok = s.cfg.State.Lease(l.Database, l.ID); ok && err != nil && l.Revision == marked.Revision {
			return err
		}
		if ok && why == endExpired && l.ExpiresAt.After(marked.ExpiresAt) { // an extension came first
			return nil
		}
	}
	return nil
}
