package vaultapi

import (
	"context"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const (
	renewSelf  = "PUT auth/token/renew-self"
	renewLease = "PUT sys/leases/renew/database/creds/orders/lease"
)

// sharedRenewals stands for the replicated state. Its lease ends with the caller's token.
type sharedRenewals struct {
	warnings []string
	Leases
	until  map[string]int64
	writes int
	fault  error

	reserve   time.Duration // by which RenewBy precedes the expiry
	postponed Version
	refusal   error // of PostponeLease
	login     Login // that it was last given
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
	return Version{Expires: c.Until, RenewBy: c.Until.Add(-s.reserve), Warnings: s.warnings}, s.fault
}

func (s *sharedRenewals) PostponeLease(_ context.Context, l Login, _, _ string, _ error) (Version, error) {
	s.login = l
	return s.postponed, s.refusal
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

	shared.warnings = []string{"open sessions keep the old settings"}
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

func TestRenewalAnnouncesAnEarlierExpiry(t *testing.T) {
	for reserve, want := range map[time.Duration]string{
		0: `"lease_duration":900,`, 5 * time.Minute: `"lease_duration":600,`, 890 * time.Second: `"lease_duration":60,`,
	} {
		w, shared := newRenewingWorld(t, time.Hour)
		shared.reserve = reserve
		w.expect(200, want, renewLease, w.login("jwt", w.goodJWT()))
	}

	w, shared := newRenewingWorld(t, 0)
	token := w.login("jwt", w.goodJWT())
	w.now, shared.reserve = w.now.Add(870*time.Second), 10*time.Second
	w.expect(200, `"lease_duration":30,`, renewLease, token)
}

func TestLeaseThatEndsWithItsTokenHasNoReserve(t *testing.T) {
	w, shared := newRenewingWorld(t, 0)
	shared.reserve = 5 * time.Minute
	w.expect(200, `"lease_duration":900,`, renewLease, w.login("jwt", w.goodJWT()))

	w, shared = newRenewingWorld(t, 20*time.Minute)
	token := w.login("jwt", w.goodJWT())
	w.now, shared.reserve = w.now.Add(10*time.Minute), 3*time.Minute
	w.expect(200, `"lease_duration":600,`, renewLease, token)
}

// unverifying is a Service that rejects every caller.
type unverifying struct {
	Service
	err error
}

func (u unverifying) Identify(context.Context, Caller) ([]string, error) { return nil, u.err }

func TestUnverifiedRenewalExtendsNothing(t *testing.T) {
	w, shared := newRenewingWorld(t, time.Hour)
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: newKey()}, nil))
	w.pod = must(jwt.Signed(signer).Claims(object{
		"sub": "system:serviceaccount:shop:web", "exp": w.now.Add(time.Hour).Unix(),
		"kubernetes.io": object{"pod": object{"uid": "p1"}},
	}).Serialize())
	token := w.login("kubernetes", w.pod)
	want := Login{ID: web, PodUID: "p1", Limit: time.Unix(w.now.Add(time.Hour).Unix(), 0)}
	w.now = w.now.Add(10 * time.Minute)
	shared.postponed.Expires = w.now.Add(4 * time.Minute)

	for _, outage := range []error{identity.ErrUnavailable, identity.ErrExhausted} {
		w.cfg.Service = unverifying{w, outage}
		w.expect(200, `"lease_duration":300,`, renewSelf, token)
		w.expect(200, `"lease_duration":240,`, renewLease, token)
		w.expect(200, "was not extended", renewLease, token)
	}
	if shared.writes != 0 || shared.login != want {
		t.Errorf("got %d writes for the login %+v, want none for %+v", shared.writes, shared.login, want)
	}

	w.cfg.Service = unverifying{w, identity.ErrUnavailable}
	w.expect(503, "unavailable", "GET auth/token/lookup-self", token)
	shared.refusal = identity.ErrDenied
	w.expect(403, "permission denied", renewLease, token)
	shared.refusal = identity.ErrNotFound
	w.expect(503, "unavailable", renewLease, token)

	w.cfg.Service, shared.refusal = unverifying{w, identity.ErrUnauthenticated}, nil
	w.expect(403, "invalid token", renewSelf, token)
	w.expect(403, "invalid token", renewLease, token)

	w.cfg.Service, w.now = unverifying{w, identity.ErrUnavailable}, w.now.Add(5*time.Minute)
	w.expect(403, "invalid token", renewSelf, token)
}
