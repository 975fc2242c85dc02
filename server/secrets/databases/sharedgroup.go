package databases

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
)

// A role belongs to the whole server. So if two databases on one server have the same group, the logins of each also
// open the other, whatever the secret policies say.

// sameGroupName returns the settings, by name, that give a group of the same name for another database.
func (s *Service) sameGroupName(name string, c *settings) map[string]*settings {
	others := map[string]*settings{}
	for _, d := range s.cfg.State.Databases() {
		if d.Name == name || d.Deleting {
			continue
		}
		if _, o, err := s.usable(d.Name); err == nil && o.Group == c.Group && o.Database != c.Database {
			others[d.Name] = o
		}
	}
	return others
}

// findAliases returns those of the databases with the same group that reach the session's server by another address.
// It leaves out any that do not answer. A check does not call it, because it would connect once for every pair.
func (s *Service) findAliases(ctx context.Context, session Session, name string, c *settings) (found []string) {
	others, mark := s.sameGroupName(name, c), dblogin.NewID()
	if len(others) == 0 || session.Claim(ctx, mark) != nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, inspectTime)
	defer cancel()
	var questions sync.WaitGroup
	var mu sync.Mutex
	for other, o := range others {
		if o.Address == c.Address || s.passwordRejected(other) {
			continue
		}
		questions.Go(func() {
			_ = s.ask(ctx, other, o, func(second Session) error {
				seen, err := second.SeesClaim(ctx, mark)
				if seen {
					mu.Lock()
					defer mu.Unlock()
					found = append(found, other)
				}
				return err
			})
		})
	}
	questions.Wait()
	return found
}

// adviseOnSharedGroup takes another database to be on the same server if it has the same address, is one of aliases, or
// has a lease for one of the logins that were found in the group. The last sign is no reason to refuse a database,
// because a copy of a server has the original's logins too.
func (s *Service) adviseOnSharedGroup(ctx context.Context, name string, c *settings,
	aliases, logins []string) (found []setupFinding) {
	others := s.sameGroupName(name, c)
	for _, other := range slices.Sorted(maps.Keys(others)) {
		hasLoginHere := slices.ContainsFunc(logins, func(id string) bool {
			_, ok := s.cfg.State.Lease(other, id)
			return ok
		})
		sameServer := strings.EqualFold(others[other].Address, c.Address) || slices.Contains(aliases, other)
		if !sameServer && (!hasLoginHere || found != nil) {
			continue
		}

		which := "database " + other
		if set, limited := scope.From(ctx); limited && !set.HasSecret(secret.DatabasePrefix+other) {
			which = "a database outside your scopes"
		}
		found = []setupFinding{{severity: checks.Warning, Advice: dblogin.Advice{
			Risk: true, Wrong: sameServer,
			Problem: fmt.Sprintf("%s uses the same group %q on the same server, so a login for either database also "+
				"opens the other", which, c.Group),
			Remedy: "give each database its own group, and revoke that group's privileges in the other database",
		}}}
		if sameServer {
			break
		}
	}
	return found
}
