package authn

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store"
)

func TestACMEDoor(t *testing.T) {
	w := newWorld(t, store.Level)
	account := &identity.ACMEAccount{Clients: []identity.ACMEClient{{ID: "on"}, {ID: "off", Deactivated: true}}}
	w.want("without a check of accounts", FromACMEClient(account, "on"), ACME, identity.ErrDenied)

	var refusal error
	w.Checker.cfg.CheckAccount = func(*identity.ACMEAccount) error { return refusal }
	w.want("a client", FromACMEClient(account, "on"), ACME, nil)
	w.want("a deactivated client", FromACMEClient(account, "off"), ACME, identity.ErrDenied)
	w.want("a removed client", FromACMEClient(account, "gone"), ACME, identity.ErrDenied)
	refusal = identity.ErrDenied
	w.want("an account that may not give its ID", FromACMEClient(account, "on"), ACME, identity.ErrDenied)
}
