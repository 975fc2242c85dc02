package intentions

import (
	"fmt"
	"testing"

	"countersign.io/countersign/identity"
)

func TestPeersHaveTheirOwnRoom(t *testing.T) {
	all := tally{addresses: peerBytes - 1}
	add := func(from, peer string) {
		all.add(identity.Traffic{Flow: identity.Flow{From: from, Peer: peer, To: home + "db"}, Count: 1})
	}
	for i := range 10 {
		add("", fmt.Sprint("192.0.2.", i))
	}
	add("", "shop/old")
	all.names = peerBytes
	add("", "shop/older")
	add(home+"web", "")
	folded := all.flows[identity.Flow{Peer: identity.Folded, To: home + "db"}]
	if len(all.flows) != 4 || folded == nil || folded.Count != 9 || all.omitted != 1 {
		t.Errorf("%+v", all)
	}
}

func TestHostNamesCrowdOutNoCaller(t *testing.T) {
	crawler := identity.Flow{Kind: identity.TrafficOutside, To: home + "crawler", Peer: identity.Folded}
	caller := identity.Flow{Peer: "shop/old", To: home + "db"}
	all := tally{addresses: peerBytes, names: peerBytes - crawler.Size() - caller.Size()}
	for _, peer := range []string{"a.example.com.", "b.example.com."} {
		crawler.Peer = peer
		all.add(identity.Traffic{Flow: crawler, Count: 1})
	}
	all.add(identity.Traffic{Flow: caller, Count: 1})

	if len(all.flows) != 2 || all.flows[caller] == nil || all.omitted != 0 {
		t.Errorf("the tally is %+v, want the caller, one flow for all hosts, and nothing omitted", all)
	}
}

func TestFiltersSeeWhoCallsTheOutside(t *testing.T) {
	const db = home + "countersign/outside/legacy/db"
	for _, row := range []struct {
		peer, from, to string
		want           bool
	}{
		{"db.legacy", home + "web", db, true},
		{"db.legacy", home + "job", "", false},
		{"db.legacy", "", home + "web", false},
		{"mq.legacy", "", db, false},
		{"legacy/db", "", db, true},
		{"shop/db", "", db, false},
		{identity.Folded, "", db, true},
		{identity.Folded, "", home + "web", false},
		{"192.0.2.1", home + "web", "", true},
		{"192.0.2.1", "", db, false},
	} {
		f, err := parseFilter(row.from, row.to)
		flow := identity.Flow{Kind: identity.TrafficOutside, To: home + "web", Peer: row.peer}
		if err != nil || f.mayMatch(&flow) != row.want {
			t.Errorf("%+v: %v", row, err)
		}
	}
}
