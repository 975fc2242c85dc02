package databases

import (
	"errors"
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/secrets"
)

func (w *world) setMaxTTL(d time.Duration) error {
	return w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
		r.Update = []string{"max_ttl_seconds", "max_logins", "max_logins_per_identity"}
		r.Database = &adminv1.Database{Name: "shop", MaxTtlSeconds: int64(d.Seconds())}
	})
}

// follow plays an agent, and returns the age at which its first login is replaced.
func (w *world) follow(g secrets.Grant) time.Duration {
	began := time.Now()
	for have := ""; ; {
		s, unchanged, err := w.Login(w.t.Context(), g, have)
		if err != nil || time.Until(s.ExpiresAt.AsTime()) > time.Hour {
			w.t.Errorf("got the expiry %v (%v), want at most a TTL from now", s.GetExpiresAt(), err)
			return 0
		}
		if have != "" && !unchanged {
			if w.current(g, have) == nil {
				w.t.Error("the login ended before it was replaced")
			}
			return time.Since(began)
		}
		have = s.Id
		time.Sleep(time.Until(s.RefreshAt.AsTime()))
	}
}

func TestReplacementsAreSpread(t *testing.T) {
	for name, c := range map[string]struct {
		maxTTL, from, to time.Duration
		oldAgent, lower  bool
	}{
		"by default": {from: 40 * time.Minute, to: 55 * time.Minute},
		"extended":   {maxTTL: 6 * time.Hour, from: 4 * time.Hour, to: 330 * time.Minute},
		"old agent":  {maxTTL: 6 * time.Hour, oldAgent: true, from: 40 * time.Minute, to: 55 * time.Minute},
		"lowered":    {maxTTL: 6 * time.Hour, lower: true, from: 120 * time.Minute, to: 135 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.must(w.setMaxTTL(c.maxTTL))
				w.lead()
				g, results := grant("shop"), make(chan time.Duration)
				g.Extend = !c.oldAgent
				for range 6 {
					go func() { results <- w.follow(g) }()
				}
				if c.lower {
					w.pass(100 * time.Minute)
					w.must(w.setMaxTTL(0))
				}
				var ages []time.Duration
				for range 6 {
					ages = append(ages, <-results)
				}
				slices.Sort(ages)
				for i, age := range ages {
					if age < c.from || age > c.to || (i > 0 && age-ages[i-1] < (c.to-c.from)/12) {
						t.Fatalf("replaced after %v, want them well apart from %v to %v", ages, c.from, c.to)
					}
				}
				w.pass(2 * time.Hour) // nobody extends them now
				w.expect(0)
			})
		})
	}
}

func TestOneOffReadGetsAThirdOfATerm(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		first, g := w.login("shop", ""), grant("shop")
		g.OneOff = true
		w.pass(40 * time.Minute)
		if _, unchanged, err := w.Login(t.Context(), g, first.Id); err != nil || unchanged {
			t.Errorf("the login was not replaced: %v", err)
		}
	})
}

func TestExtensionWithANewerToken(t *testing.T) {
	for _, serial := range []string{"a1", "b2"} {
		inWorld(t, func(t *testing.T, w *world) {
			stolen, _ := revocation.ParseSerial(serial)
			w.cfg.CheckHolder = func(p authn.Principal, _ authn.Door) error {
				defer w.lock()()
				if p.Serial == stolen {
					return w.banned
				}
				return nil
			}
			w.lead()
			g, limit := grant("shop"), time.Now().Add(time.Hour)
			g.Selectors, g.Serial, g.Until = nil, "a1", time.Now().Add(15*time.Minute)
			s, _, err := w.Login(t.Context(), g, "")
			w.must(err)
			for range 5 {
				w.pass(10 * time.Minute)
				g.Serial, g.Until = "b2", time.Now().Add(15*time.Minute)
				l, err := w.Extend(t.Context(), g, s.Id)
				w.must(err)
				if want := times.Earlier(g.Until, limit); !l.ExpiresAt.Equal(want) {
					t.Fatalf("extended until %v, want %v", l.ExpiresAt, want)
				}
			}
			_, err = w.Extend(t.Context(), g, s.Id)
			w.refused(err, identity.ErrPrecondition, "max_ttl")
			_, err = w.Extend(t.Context(), grant("shop"), s.Id)
			w.refused(err, identity.ErrDenied, "another workload")

			w.set(func() { w.banned = revocation.ErrRevoked })
			w.Reconsider()
			w.pass(time.Second)
			w.expect(0)
			_, err = w.Extend(t.Context(), g, s.Id)
			w.refused(err, identity.ErrNotFound, "no such lease")
		})
	}
}

func TestCrashDuringAnExtension(t *testing.T) {
	for _, applied := range []bool{false, true} {
		inWorld(t, func(t *testing.T, w *world) {
			w.must(w.setMaxTTL(24 * time.Hour))
			id, g := w.login("shop", "").Id, grant("shop")
			for n, crashed := 0, true; crashed; n++ {
				w.pass(10 * time.Minute)
				revive := w.crashAt(n, applied)
				l, err := w.Extend(t.Context(), g, id)
				crashed = revive()
				if l == nil || crashed != errors.Is(err, identity.ErrUnavailable) {
					t.Fatalf("step %d: lease %v and error %v, want the lease to stand", n, l, err)
				}
				if !l.ExtendedAt.IsZero() && l.ExpiresAt.After(w.servers["a:1"].extendedTo) {
					t.Fatalf("step %d: the lease outlasts its login", n)
				}
			}
		})
	}
}

func TestExtensionWinsOverAnOutdatedExpiry(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		g := grant("shop")
		seen := w.current(g, w.login("shop", "").Id)
		w.pass(59 * time.Minute)
		_, err := w.Extend(t.Context(), g, seen.ID)
		w.must(errors.Join(err, w.end(t.Context(), seen, endExpired)))
		if w.current(g, seen.ID) == nil {
			t.Error("the extended lease has expired")
		}
	})
}

func TestMaxTTLIsChecked(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		for _, bad := range []time.Duration{-time.Hour, time.Minute, longestAge + time.Second} {
			w.refused(w.setMaxTTL(bad), identity.ErrInvalid, "--max-ttl")
		}
	})
}
