package membership

import (
	"errors"
	"testing"

	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/txn"
)

func TestDryRunOfFinishUpgradeKeepsTheLevel(t *testing.T) {
	r, _ := upgrading(t, levelBefore, &peers.MemberInfo{Level: store.Level})
	_, err := r.srv.FinishUpgrade(txn.Trial(t.Context()), nil)
	if !errors.Is(err, txn.ErrTried) || r.State.Level() != levelBefore {
		t.Errorf("the dry run returns %v at level %d, want ErrTried at %d", err, r.State.Level(), levelBefore)
	}
	if _, err := r.srv.FinishUpgrade(t.Context(), nil); err != nil || r.State.Level() != store.Level {
		t.Errorf("the real call returns %v at level %d, want level %d", err, r.State.Level(), store.Level)
	}
}
