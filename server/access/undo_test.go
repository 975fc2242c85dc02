package access

import (
	"math/big"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

const revokedAgent = "spiffe://example.org/countersign/agent/join/a"

func withClaims(e *identity.Entry) { e.JWTClaims = []string{"role=admin"} }

func TestWhoMayDeleteARevocation(t *testing.T) {
	g, s := withGuard(t)
	claims, serial := entryFor(ordinaryID, "unix:uid:0", withClaims), revocation.SerialOf(big.NewInt(1))
	for name, c := range map[string]struct {
		record revocation.Record
		entry  *identity.Entry
		want   bool
	}{
		"an ordinary ID":               {revocation.Record{ID: ordinaryID}, entryFor(ordinaryID, "unix:uid:0"), false},
		"a guarded ID":                 {revocation.Record{ID: guardedID}, nil, true},
		"an ID with JWT claims":        {revocation.Record{ID: ordinaryID}, claims, true},
		"one certificate of that ID":   {revocation.Record{ID: ordinaryID, Serial: serial}, claims, false},
		"an ID beside one with claims": {revocation.Record{ID: deniedID}, claims, false},
		"whatever a node has obtained": {revocation.Record{ID: deniedID, Holders: []uint32{1}}, claims, true},
	} {
		g.revocation, g.entry = &c.record, c.entry
		wantReserved(t, name, s.undoRole(touched{lifted: c.record.ID}), c.want)
	}
	wantReserved(t, "an unknown revocation", s.undoRole(touched{lifted: "unknown"}), false)
}

func TestWhoMayShortenTheBlockOfAGuardedID(t *testing.T) {
	g, s := withGuard(t)
	block := func(d time.Duration) verdict {
		return s.undoRole(touched{revoked: guardedID, blocks: true, blockFor: d})
	}
	wantReserved(t, "the first block", block(time.Hour), false)
	g.revocation = &revocation.Record{ID: guardedID, BlockUntil: s.cfg.Now().Add(time.Hour)}
	wantReserved(t, "a shorter block", block(time.Minute), true)
	wantReserved(t, "a longer block", block(2*time.Hour), false)
	wantReserved(t, "a revocation that keeps the block", s.undoRole(touched{revoked: guardedID}), false)
	g.revocation.Deleted = true
	wantReserved(t, "a block after a deleted one", block(time.Minute), false)
}

func TestWhoMayRestoreAMachine(t *testing.T) {
	const label, byID = "agent:label:role:pay", "agent:id:" + revokedAgent
	g, s := withGuard(t)
	g.revocation = &revocation.Record{ID: revokedAgent}
	tombstone := &identity.Agent{ID: revokedAgent}
	host := &identity.Agent{ID: revokedAgent, Selectors: []identity.Selector{label}}
	node := &identity.Agent{ID: revokedAgent, Selectors: host.Selectors, KubeCluster: "main", KubeNode: "n"}
	guarded := func(selectors string) *identity.Entry { return entryFor(guardedID, selectors) }
	downstream := func(e *identity.Entry) { e.Downstream = true }
	for name, c := range map[string]struct {
		agent           *identity.Agent // nil: its record is gone
		entry           *identity.Entry
		defaultID       string
		ban, revocation bool // whether undoing it is reserved
	}{
		"an ordinary ID":                  {host, entryFor(ordinaryID, label), "", false, false},
		"a downstream entry":              {host, entryFor(ordinaryID, label, downstream), "", true, true},
		"JWT claims":                      {host, entryFor(ordinaryID, label, withClaims), "", true, true},
		"an admin's ID":                   {host, entryFor(entryAdmin, label), "", true, true},
		"a guarded ID":                    {host, guarded(label), "", true, true},
		"another label":                   {host, guarded(label + "2"), "", false, false},
		"the agent's ID":                  {host, guarded(byID), "", true, true},
		"another agent's ID":              {host, guarded(byID + "2"), "", false, false},
		"processes on any machine":        {host, guarded("unix:uid:0"), "", false, true},
		"a provider's tokens":             {host, guarded("idp:name:ci"), "", false, false},
		"pods, on a host":                 {host, guarded("k8s:ns:pay"), "", false, false},
		"pods, on a node":                 {node, guarded("k8s:cluster:main k8s:ns:pay"), "", false, true},
		"pods of another cluster":         {node, guarded("k8s:cluster:other"), "", false, false},
		"a label that it may have had":    {tombstone, guarded(label), "", true, true},
		"no record, and its ID":           {nil, guarded(byID), "", true, true},
		"no record, and another ID":       {nil, guarded(byID + "2"), "", false, true},
		"a guarded default ID":            {node, nil, "/ns/{k8s:ns}", false, true},
		"a guarded default ID, on a host": {host, nil, "/ns/{k8s:ns}", false, false},
		"another default ID":              {node, nil, "/pods/{k8s:ns}", false, false},
	} {
		g.agent, g.entry, g.defaultID = c.agent, c.entry, c.defaultID
		wantReserved(t, name+", lifting the ban", s.undoRole(touched{evicted: revokedAgent, liftBan: true}), c.ban)
		wantReserved(t, name+", deleting the revocation", s.undoRole(touched{lifted: revokedAgent}), c.revocation)
	}
}

func TestSearchReadsEachEntryOnce(t *testing.T) {
	s := &Service{cfg: Config{State: &guardedState{entry: entryFor(ordinaryID, "unix:uid:0")}}}
	read := 0
	s.findEntry(func(*identity.Entry) bool {
		read++
		return read > 2
	})
	if read != 2 {
		t.Errorf("got %d entries from two pages, want 2", read)
	}
}
