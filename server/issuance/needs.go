package issuance

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/revocation"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State fullState
	Pods  fullPods

	ACMEClients *authn.Checker // nil without Accounts
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	IntentionsOverlapping(from, to identity.Pattern, limit int) (rules []*identity.Intention, complete bool)
	MatchWithoutFacts(sel []identity.Selector, only []string, limit int) (entries []*identity.Entry, complete bool)
	Revocations() *revocation.Set
}

type fullPods interface {
	Pods
	addedPods
}

type addedPods = adapt.Pods

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	n.Pods = struct {
		Pods
		addedPods
	}{cfg.Pods, adapt.PodsOf(cfg.Pods)}
	if cfg.Accounts != nil {
		accounts := accountReader{cfg.Accounts}
		n.ACMEClients = authn.New(authn.Config{
			TrustDomain: cfg.TrustDomain, Now: cfg.Now, State: adapt.CredentialsOf(cfg.State, accounts),
			Accounts: accounts, CheckAccount: accounts.Check,
		})
	}
	return n
}
