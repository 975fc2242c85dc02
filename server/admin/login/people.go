// Package login lets people log in with an identity provider, and keeps the role bindings that give them admin roles.
//
// A login stores nothing. The person's SVID names, in its serial number, the binding that the session rests on, and
// each call looks it up again. With roles in scopes there are several, and an extension names them all. login.go
// turns an ID token into such an SVID, and bindings.go serves the admin calls.
package login

import (
	"context"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/change/write"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	Store     Store
	Providers Providers
	Verifier  Verifier
	Scopes    authn.Scopes
	Writes    *write.Path
	// Revocations is that of the store.
	Revocations func() *revocation.Set
	// Issue must record the SVID, with the details, before it signs.
	Issue func(context.Context, identity.Issuance, audit.Details) (*adminv1.MintX509Response, error)
	// Admit is that of rpc.Server.
	Admit func(context.Context, authn.Door) (authn.Verdict, error)
}

// Verifier asks the identity providers.
type Verifier interface {
	// VerifyLogin must accept only a fresh ID token of the named provider. It must have the given nonce, or may have
	// none unless NeedsNonce.
	VerifyLogin(ctx context.Context, provider string, token []byte, nonce string) (*kube.Person, error)
	NeedsNonce(*identity.Provider) bool
	// AddUserInfo must add only what the provider says about the same subject, and must keep the token to itself.
	AddUserInfo(ctx context.Context, person *kube.Person, accessToken string) error
}

// Store holds the role bindings. The rules of server.State apply.
type Store interface {
	RoleBindings() []identity.RoleBinding
	// PutRoleBinding must check the binding, and must set Since and Revision.
	PutRoleBinding(ctx context.Context, b identity.RoleBinding, replace bool) (identity.RoleBinding, error)
	DeleteRoleBinding(ctx context.Context, name string) error
}

// Providers reads the identity providers from the replicated state.
type Providers interface {
	Provider(name string) (*identity.Provider, bool)
	Providers() []identity.Provider
}

// Service serves the Login and Roles APIs.
type Service struct {
	adminv1.UnsafeLoginServer
	adminv1.UnsafeRolesServer
	cfg Config
}

// New starts nothing.
func New(cfg Config) *Service { return &Service{cfg: cfg} }
