package revocations

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
)

// If audit records are missing, they may have held any read that the policies allow. This file lists those secrets.

// readable returns the sorted names that one of the IDs may read today, except those in the sorted list known. Each ID
// is judged alone, because an attacker chooses which SVID to present, and so evades a deny for another.
func (s *Service) readable(ctx context.Context, ids, known []string) (names, gaps []string) {
	found := map[string]bool{}
	for _, p := range s.cfg.State.SecretPolicies() {
		if p.Deny || !slices.Contains(p.Can, secret.Read) {
			continue
		}
		granted := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !p.ID.Matches(id) })
		if len(granted) == 0 {
			continue
		}
		if err := s.addReadable(ctx, p.Prefix, granted, known, found); err != nil {
			gaps = []string{"not all secrets that may have been read are listed: " + checks.Reason(err)}
			break
		}
	}
	return slices.Sorted(maps.Keys(found)), gaps
}

func (s *Service) addReadable(ctx context.Context, prefix string, ids, known []string, found map[string]bool) error {
	for after, more := "", true; more; more = after != "" {
		page, next, err := s.cfg.State.SecretNames(prefix, after, 0)
		if err != nil {
			return err
		}
		for _, name := range page {
			if ctx.Err() != nil {
				return errors.New("the search timed out")
			}
			_, isKnown := slices.BinarySearch(known, name)
			if isKnown || found[name] || !s.mayRead(ids, name) {
				continue
			}
			if len(found) == maxListed {
				return fmt.Errorf("there are more than %d", maxListed)
			}
			found[name] = true
		}
		after = next
	}
	return nil
}

func (s *Service) mayRead(ids []string, name string) bool {
	if strings.HasPrefix(name, secret.TransitPrefix) { // a transit key never leaves the members
		return false
	}
	return slices.ContainsFunc(ids, func(id string) bool {
		return s.cfg.State.DecideSecret([]string{id}, name, secret.Read).Allowed
	})
}
