package membership

import (
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

func TestKeyIsAcknowledgedOnceTheMemberIsListed(t *testing.T) {
	s := newSealSim(t)
	m := &sealMember{id: "new", sim: s, DataKeys: &servertest.DataKeys{Disk: s.members[0].Disk, Steps: -1}}
	s.start(m)
	number, key, err := m.cfg.Sealing.Keys.Generate(t.Context())
	if err != nil {
		t.Fatalf("generating a data key: %v", err)
	}
	s.state.Must(s.state.PutSealTerm(t.Context(), s.now, number, key))

	for _, listed := range []bool{false, true} {
		if listed {
			s.state.Must(s.state.PutMember(t.Context(), identity.Member{ID: m.id, Address: "new:1"}))
		}
		_, err := m.syncTerms(t.Context())
		if got := slices.Contains(s.state.SealTerms()[1].Holders, m.id); err != nil || got != listed {
			t.Errorf("listed = %v: acknowledged = %v with the error %v, want %[1]v and no error", listed, got, err)
		}
	}
}
