package push

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/secret"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State  fullState
	Issuer fullIssuer
	Proofs *authn.Checker
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	Revocations() *revocation.Set
	Foreign() []identity.Foreign
	LeftRoots() []identity.LeftRoot
	Rotations() []identity.Rotation
	SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) (all []*secret.Policy, complete bool)
}

type fullIssuer interface {
	Issuer
	addedIssuer
}

type addedIssuer = adapt.Issuer

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	n.Issuer = struct {
		Issuer
		addedIssuer
	}{cfg.Issuer, adapt.IssuerOf(cfg.Issuer)}
	n.Proofs = authn.New(authn.Config{
		TrustDomain: cfg.TrustDomain, Now: cfg.Now, State: adapt.CredentialsOf(cfg.State, nil),
	})
	return n
}
