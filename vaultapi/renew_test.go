package vaultapi

import (
	"context"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secret"
)

const (
	renewSelf  = "PUT auth/token/renew-self"
	renewLease = "PUT sys/leases/renew/database/creds/orders/lease"
)

// sharedRenewals stands for the replicated state. Its lease ends with the caller's token.
type sharedRenewals struct {
	warning string
	Leases
	until  map[string]int64
	writes int
	fault  error
}

func (s *sharedRenewals) RenewToken(_ context.Context, _ Caller, _ string, t secret.Token) error {
	if s.fault == nil {
		s.until[string(t.Hash)] = t.Until
		s.writes++
	}
	return s.fault
}

func (s *sharedRenewals) RenewedUntil(_ string, t secret.Token) (int64, error) {
	return s.until[string(t.Hash)], nil
}

func (s *sharedRenewals) RenewLease(_ context.Context, c Caller, _, _ string) (Version, error) {
	return Version{Expires: c.Until, Warning: s.warning}, s.fault
}

func newRenewingWorld(t *testing.T, maxTTL time.Duration) (*world, *sharedRenewals) {
	w, shared := newWorld(t), &sharedRenewals{until: map[string]int64{}}
	w.cfg.Renewals, w.cfg.Leases, w.cfg.TokenMaxTTL = shared, shared, maxTTL
	return w, shared
}

func TestTokenIsRenewedUpToItsLimit(t *testing.T) {
	// The SVID lasts for an hour.
	for maxTTL, minutes := range map[time.Duration]int{0: 15, 40 * time.Minute: 40, 24 * time.Hour: 60} {
		for _, renew := range []string{renewSelf, renewLease} {
			w, shared := newRenewingWorld(t, maxTTL)
			token, idle := w.login("jwt", w.goodJWT()), w.login("jwt", w.goodJWT())
			for minute := range minutes {
				w.expect(200, `"renewable":true`, renew, token)
				if minute == 15 {
					w.expect(403, "invalid token", renew, idle)
				}
				w.now = w.now.Add(time.Minute)
			}
			w.expect(403, "invalid token", renew, token)
			if shared.writes > minutes/2 {
				t.Errorf("%d renewals made %d writes, want at most half as many", minutes, shared.writes)
			}
		}
	}
}

func TestFailedRenewalGivesTheTimeThatIsLeft(t *testing.T) {
	w, shared := newRenewingWorld(t, time.Hour)
	token := w.login("jwt", w.goodJWT())
	w.now, shared.fault = w.now.Add(14*time.Minute), identity.ErrUnavailable
	for _, renew := range []string{renewSelf, renewLease} {
		w.expect(200, `"lease_duration":60,`, renew, token)
		w.expect(200, "was not extended", renew, token)
	}
	shared.fault = nil
	w.expect(200, `"lease_duration":900,`, renewLease, token)
}

func TestRenewalPassesOnAWarning(t *testing.T) {
	w, shared := newRenewingWorld(t, time.Hour)
	token := w.login("jwt", w.goodJWT())
	w.expect(200, `"warnings":null`, renewLease, token)

	shared.warning = "open sessions keep the old settings"
	w.expect(200, `"warnings":["open sessions keep the old settings"]`, renewLease, token)
}

func TestRevocationLastsForTheRenewableLife(t *testing.T) {
	w, _ := newRenewingWorld(t, 40*time.Minute)
	revocations, end := &sharedRevocations{}, w.now.Add(40*time.Minute)
	w.cfg.Revocations = revocations
	token := w.login("jwt", w.goodJWT())
	w.expect(204, "", "PUT auth/token/revoke-self", token)
	w.expect(403, "invalid token", renewSelf, token)
	w.expect(403, "invalid token", renewLease, token)
	if revocations.of.Until != end.Unix() {
		t.Errorf("the revocation is kept until %d, want %d", revocations.of.Until, end.Unix())
	}
}
