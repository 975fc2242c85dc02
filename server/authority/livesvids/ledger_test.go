package livesvids

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
)

type knownTTLs struct{ state.Reader }

func (knownTTLs) LongestEntryTTLs() (x509, jwt time.Duration) { return 3 * time.Hour, time.Minute }

func TestLedgerTakesTheLongestLifetimesFromTheState(t *testing.T) {
	l := NewLedger(Config{State: knownTTLs{}, Now: time.Now})
	l.Apply([]identity.Change{{Reset: true}})

	x509, jwt := l.LongestTTL(identity.AuthorityX509), l.LongestTTL(identity.AuthorityJWT)
	if x509 != 3*time.Hour || jwt != time.Minute {
		t.Errorf("the lifetimes are %v and %v, want 3h and 1m", x509, jwt)
	}
}
