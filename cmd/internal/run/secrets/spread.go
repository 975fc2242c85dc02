package secrets

import (
	"context"
	"math/rand/v2"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/workloadapi/secrets"
)

// spreader delays the reaction to a new version by a random time, so that the replicas of a service react one by one.
// A restart also waits while any secret has an error, because the program could not start again. Neither outlasts a
// version that the program has.
type spreader struct {
	over     time.Duration
	restarts bool
	last     map[string]heldVersion // by name, the version that the program has
	failing  map[string]error       // by name, of the secrets that are kept after an error

	// These describe the reaction that waits.
	secret  string // the first that changed; empty: none waits
	due     time.Time
	limit   time.Time                     // when a replaced version expires; zero: never
	watches map[string]context.CancelFunc // by name, for the end of the replaced version
}

type heldVersion struct {
	receipt string
	expires time.Time // zero: never
}

func newSpreader(over time.Duration, restarts bool) spreader {
	return spreader{
		over: over, restarts: restarts,
		last: map[string]heldVersion{}, failing: map[string]error{}, watches: map[string]context.CancelFunc{},
	}
}

func (p *spreader) noteError(st secrets.State, now time.Time) {
	switch {
	case p.restarts && secrets.Passing(st.Err):
		p.failing[st.Name] = st.Err
	case p.failing[st.Name] != nil:
		delete(p.failing, st.Name)
		if !now.Before(p.due) { // the error ends for all replicas at once
			p.draw(now)
		}
	}
}

func (p *spreader) draw(now time.Time) {
	window := p.over
	if !p.limit.IsZero() {
		window = min(window, p.limit.Sub(now))
	}
	p.due = now.Add(rand.N(max(window, 1)))
}

// delay must be called before the new version is noted. A further change never postpones an earlier one.
func (p *spreader) delay(secret string, now time.Time) {
	if end := p.last[secret].expires; !end.IsZero() && (p.limit.IsZero() || end.Before(p.limit)) {
		p.limit = end
	}
	if p.secret == "" || (!p.limit.IsZero() && p.due.After(p.limit)) {
		p.secret = secret
		p.draw(now)
	}
}

// next returns the time of the reaction, if one waits and its time is known.
func (p *spreader) next() (time.Time, bool) {
	if len(p.failing) > 0 {
		return p.limit, !p.limit.IsZero()
	}
	return p.due, p.secret != ""
}

// take ends the wait, and returns the secret that has changed.
func (p *spreader) take() string {
	for _, cancel := range p.watches {
		cancel()
	}
	clear(p.watches)
	secret := p.secret
	p.secret, p.limit = "", time.Time{}
	return secret
}

// postpone delays the reaction to a new version, and meanwhile watches for the destruction of the old one.
func (s *Supply) postpone(ctx context.Context, name string) {
	p := &s.reactions[name].spread
	p.delay(name, time.Now())
	if (p.over == 0 && len(p.failing) == 0) || p.watches[name] != nil {
		return
	}
	for other, err := range p.failing {
		s.log.Warn("postponing the restart for a new secret version, because a secret that the program needs to "+
			"start is unavailable",
			"secret", name, "waits_for", other, "reason", err)
	}
	ctx, p.watches[name] = context.WithCancel(ctx)
	if receipt := p.last[name].receipt; receipt != "" {
		s.running.Go(func() { s.watchReplaced(ctx, name, receipt, s.replacedEnded) })
	}
}

// watchReplaced tells Supply.keep when a version has ended.
func (s *Supply) watchReplaced(ctx context.Context, name, receipt string, ended chan<- string) {
	req := &secretv1.WatchRequest{
		Names: []string{name}, Receipts: map[string]string{name: receipt},
		Uses: []*secretv1.Use{{Name: name, Pinned: true}},
	}
	// The watch of all secrets reports an error that lasts.
	_ = s.client.follow(ctx, func() *secretv1.WatchRequest { return req }, func(st secrets.State) {
		if st.Err == nil || secrets.Passing(st.Err) {
			return
		}
		select {
		case ended <- name:
		case <-ctx.Done():
		}
	})
}
