package secrets

import (
	"math/rand/v2"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/workloadapi/secrets"
)

// spreader delays the reaction to a new version by a random time, so that the replicas of a service react one by one.
type spreader struct {
	over    time.Duration
	secret  string               // the one whose change waits; empty: none
	due     time.Time            // of that change
	expires map[string]time.Time // of each secret's last version; zero: never
}

func (p *spreader) note(st secrets.State) {
	if st.Secret != nil {
		p.expires[st.Name] = api.TimeFromWire(st.Secret.ExpiresAt)
	}
}

// delay must be called before the new version is noted, because the program must not outlast the old one. A further
// change never postpones an earlier one.
func (p *spreader) delay(secret string, now time.Time) {
	window := p.over
	if end := p.expires[secret]; !end.IsZero() {
		window = min(window, end.Sub(now))
	}
	if p.secret == "" || p.due.After(now.Add(window)) {
		p.secret, p.due = secret, now.Add(rand.N(max(window, 1)))
	}
}
