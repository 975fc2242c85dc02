package relay

import (
	"fmt"
	"testing"

	"countersign.io/countersign/identity"
)

func TestHostNamesFoldBeforeCallers(t *testing.T) {
	var all tally
	caller := identity.Flow{Kind: identity.TrafficConnection, Peer: "legacy/cron"}
	all.add(identity.Traffic{Flow: caller, Count: 1}, 0)
	for i := range 20 {
		site := identity.Flow{Kind: identity.TrafficOutside, Peer: fmt.Sprint("site", i, ".example.com.")}
		all.add(identity.Traffic{Flow: site, Count: 2}, 0)
	}

	folded := all.fold(all.size / 2)
	if folded == 0 || all.counts[bucket{Flow: caller}] == nil {
		t.Errorf("after %d folds the tally has %v, want it to keep the rare caller's name", folded, all.counts)
	}
}
