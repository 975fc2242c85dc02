package membership

import (
	"errors"
	"testing"

	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/txn"
)

func TestDryRunOfFinishUpgradeKeepsTheLevel(t *testing.T) {
	const levelBefore = store.Level - 1
	r, all := upgrading(t, levelBefore, &peers.MemberInfo{Level: store.Level})
	all[0].Info = all[1].Info
	r.srv.cfg.State, r.srv.cfg.Level = r.State, store.Level // only the real store knows of dry runs
	r.State.ForceLevel(levelBefore)

	_, err := r.srv.FinishUpgrade(txn.Trial(t.Context()), nil)
	if !errors.Is(err, txn.ErrTried) || r.State.Level() != levelBefore {
		t.Errorf("the dry run returns %v at level %d, want ErrTried at %d", err, r.State.Level(), levelBefore)
	}
	if _, err := r.srv.FinishUpgrade(t.Context(), nil); err != nil || r.State.Level() != store.Level {
		t.Errorf("the real call returns %v at level %d, want level %d", err, r.State.Level(), store.Level)
	}
}
