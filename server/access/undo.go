package access

import (
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// Undoing needs the role that granting would. Deleting a revocation gives back all SVIDs that it covers. Ending a block
// or a ban, also by a shorter block, lets an ID or a machine get new ones.

// undoRole reserves a request that gives back what only the role security may grant.
func (s *Service) undoRole(t touched) verdict {
	switch {
	case t.liftBan:
		return s.machineRole(t.evicted, false)
	case t.lifted != "":
		if r, ok := s.cfg.State.Revocation(t.lifted); ok {
			return s.coveredRole(r, true)
		}
	case t.blocks:
		if r, ok := s.cfg.State.Revocation(t.revoked); ok && s.shortensBlock(r, t.blockFor) {
			return s.coveredRole(r, false)
		}
	}
	return unreserved()
}

func (s *Service) shortensBlock(r *revocation.Record, to time.Duration) bool {
	return !r.Deleted && s.cfg.Now().Add(to).Before(r.BlockUntil)
}

// coveredRole is undoRole for all that a record covers. revives says that its SVIDs count again.
func (s *Service) coveredRole(r *revocation.Record, revives bool) verdict {
	switch id, _ := spiffeid.FromString(r.ID); {
	case identity.RoleOf(id) == identity.RoleAgent || len(r.Holders) > 0:
		return s.machineRole(r.ID, revives)
	case s.isGuarded(r.ID):
		return verdict{reason: idGuarded, subject: r.ID}
	}
	if e := s.findEntry(func(e *identity.Entry) bool {
		return len(e.JWTClaims) > 0 && r.Serial.IsZero() && MayGive(e.SPIFFEID, e.Selectors, identity.Pattern(r.ID))
	}); e != nil {
		return verdict{reason: restoresClaims, subject: e.ID}
	}
	return unreserved()
}

// machineRole is undoRole for all that can be obtained through the agents of a machine. Without revives, only entries
// that select agents count: an operator can give any machine the others, by a join token.
func (s *Service) machineRole(agent string, revives bool) verdict {
	var agents []*identity.Agent // none: the record is gone, so the machine may be any
	if a, ok := s.cfg.State.Agent(agent); ok {
		agents = append(s.cfg.State.AgentsOfMachine(a), a)
	} else if !revives {
		agents = []*identity.Agent{{ID: agent}}
	}
	serves := func(sel []identity.Selector) bool {
		return len(agents) == 0 || slices.ContainsFunc(agents, func(a *identity.Agent) bool { return mayServe(a, sel) })
	}
	if e := s.findEntry(func(e *identity.Entry) bool {
		counts := revives || slices.ContainsFunc(e.Selectors, selectsAgents)
		return counts && !e.NamesProvider() && serves(e.Selectors) && s.isReserved(e)
	}); e != nil {
		return verdict{reason: restoresEntry, subject: e.ID}
	}
	for _, k := range s.cfg.State.KubeClusters() {
		pods := []identity.Selector{identity.Selector("k8s:cluster:" + k.Name)}
		if revives && k.DefaultID != "" && serves(pods) &&
			s.mayGiveGuarded(s.cfg.TrustDomain.IDString()+k.DefaultID, pods) {
			return verdict{reason: restoresDefault, subject: k.Name}
		}
	}
	return unreserved()
}

func selectsAgents(x identity.Selector) bool { return strings.HasPrefix(string(x), "agent:") }

// mayServe reports whether a workload of the agent could have all of the selectors.
func mayServe(a *identity.Agent, sel []identity.Selector) bool {
	known := len(a.Selectors) > 0 // a ban's tombstone has none
	return !slices.ContainsFunc(sel, func(x identity.Selector) (excludes bool) {
		switch {
		case x.Name() == "agent:id":
			return x.Value() != a.ID
		case !known:
			return false
		case selectsAgents(x):
			return !slices.Contains(a.Selectors, x)
		case x.Name() == "k8s:cluster":
			return x.Value() != a.KubeCluster
		}
		return strings.HasPrefix(string(x), "k8s:") && a.KubeNode == ""
	})
}

// isReserved reports whether only the role security could create the entry.
func (s *Service) isReserved(e *identity.Entry) bool {
	return e.Powerful() || len(e.JWTClaims) > 0 || s.isPrivileged(e.SPIFFEID) ||
		s.mayGiveGuarded(e.SPIFFEID, e.Selectors)
}

// findEntry returns the first entry that matches, or nil. It reads all entries, so it is only for rare calls.
func (s *Service) findEntry(matches func(*identity.Entry) bool) *identity.Entry {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = s.cfg.State.Entries(after, 1000)
		if i := slices.IndexFunc(page, matches); i >= 0 {
			return page[i]
		}
	}
	return nil
}
