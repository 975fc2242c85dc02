package usage

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// pagedEntries is a state of an earlier release. It counts the pages that are read.
type pagedEntries struct{ reads *int }

func (p pagedEntries) Entries(after string, _ int) ([]*identity.Entry, string) {
	*p.reads++
	if after == "" {
		return []*identity.Entry{{ID: "a", X509TTL: 3 * time.Hour}}, "a"
	}
	return []*identity.Entry{{ID: "b", X509TTL: time.Hour, JWTTTL: time.Minute}}, ""
}

type knownTTLs struct{ pagedEntries }

func (knownTTLs) LongestEntryTTLs() (x509, jwt time.Duration) { return 3 * time.Hour, time.Minute }

func TestLedgerReadsEntriesOnlyOfAnOlderState(t *testing.T) {
	var reads int
	for want, state := range map[int]State{0: knownTTLs{pagedEntries{&reads}}, 2: pagedEntries{&reads}} {
		reads = 0
		l := NewLedger(Config{State: state, Now: time.Now})
		l.Apply([]identity.Change{{Reset: true}})

		x509, jwt := l.LongestTTL(identity.AuthorityX509), l.LongestTTL(identity.AuthorityJWT)
		if x509 != 3*time.Hour || jwt != time.Minute || reads != want {
			t.Errorf("%T: lifetimes of %v and %v after %d pages, want 3h and 1m after %d",
				state, x509, jwt, reads, want)
		}
	}
}
