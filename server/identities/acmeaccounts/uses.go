package acmeaccounts

import (
	"context"
	"strings"
	"time"

	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/authority/livesvids"
)

// Uses tells a rotation which accounts have valid certificates under an authority, and which members did not answer. A
// member that has started since the rotation's census has not answered, because that census lacks what the member has
// forgotten.
func (s *Service) Uses(ctx context.Context, authority string,
	census time.Time) (uses []livesvids.AccountUse, silent []string) {
	if len(s.cfg.Store.ACMEAccounts()) == 0 {
		return nil, nil
	}
	v := s.survey(ctx, "")
	for _, text := range v.silent {
		member, _, _ := strings.Cut(text, " (")
		silent = append(silent, member)
	}
	for member, at := range v.started {
		if at.After(census) {
			silent = append(silent, member)
		}
	}
	live := func(h livesvids.Holding) bool { return h.Authority == authority && v.now.Before(h.NotAfter) }
	until := map[string]time.Time{}
	for _, h := range v.all {
		if a, ok := s.cfg.Store.ACMEAccount(h.Account); ok && a.Client(h.Client) != nil && live(h) {
			until[h.Account] = times.Later(until[h.Account], h.NotAfter)
		}
	}
	for account, last := range until {
		unreplaced := map[livesvids.Holder]bool{}
		for _, h := range v.byAccount[account] {
			if live(h) {
				unreplaced[h.Holder] = true
			}
		}
		uses = append(uses, livesvids.AccountUse{Account: account, Certificates: len(unreplaced), Until: last})
	}
	return uses, silent
}
