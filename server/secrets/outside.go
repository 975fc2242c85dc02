package secrets

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
)

// WithRequest returns the context for a request that came outside gRPC. Its audit records name id and who.
func WithRequest(ctx context.Context, id string, who audit.Who) context.Context {
	return rpc.WithRequest(ctx, id, who)
}

// NoteLogin records that a Vault client got a token for id, or with an error that its credential was refused. It does
// not wait for the disk, because every read with the token does.
func (s *Service) NoteLogin(ctx context.Context, id string, until time.Time, err error) {
	if err != nil {
		var subjects []string
		if id != "" {
			subjects = []string{id}
		}
		s.cfg.RPC.RecordRefusal(ctx, audit.VaultLogin, err, subjects, nil)
		return
	}
	e := s.cfg.RPC.Event(ctx, audit.VaultLogin, audit.OK)
	e.Subjects, e.NotAfter = []string{id}, until
	s.cfg.Audit.Note("", e)
}

// NoteLogout records that a Vault client has revoked a token that would have lasted until the given time, or why that
// failed. It does not wait for the disk, because a full disk must not keep a token alive.
func (s *Service) NoteLogout(ctx context.Context, id string, until time.Time, err error) {
	e, kind := s.cfg.RPC.Event(ctx, audit.VaultLogout, audit.OK), ""
	if err != nil {
		var ok bool
		if e.Outcome, kind, ok = rpc.OutcomeOf(err); !ok {
			return
		}
		e.Reason = err.Error()
	}
	e.Subjects, e.NotAfter = []string{id}, until
	s.cfg.Audit.Note(kind, e)
}

// NoteLease records a Vault client's call on the lease of a database login, or its refusal. It does not wait for the
// disk, because a full disk must not keep a login alive.
func (s *Service) NoteLease(ctx context.Context, p Principal, action audit.Action, database, id string, err error) {
	e, kind := s.event(ctx, &p, action, audit.OK), ""
	if err != nil {
		var ok bool
		if e.Outcome, kind, ok = rpc.OutcomeOf(err); !ok {
			return
		}
		e.Reason = err.Error()
	}
	e.Subjects = append([]string{rpc.ShortText(secret.DatabasePrefix + database)}, p.IDs...)
	e.Details = audit.Details{{Key: "lease", Value: rpc.ShortText(id)}}
	s.cfg.Audit.Note(kind, e)
}

// NoteUnserved records a Vault client's request for a mount that the port does not serve, as a denied read of the
// path's first directory. No secret has such a name, because it ends in a slash.
func (s *Service) NoteUnserved(ctx context.Context, p Principal, directory string) {
	s.recordRefusal(ctx, &p, audit.ReadSecret, directory, fmt.Errorf("%w: the path is in no mount of the port for "+
		"Vault clients (see the setting vault_api.kv_mounts)", identity.ErrDenied))
}

// VaultPrincipal finds the identities of a token at the port for Vault's clients. The caller limits the rate, and
// records a refusal.
func (s *Service) VaultPrincipal(ctx context.Context, token string, settings vaultlogin.Settings) (Principal, error) {
	if err := s.cfg.Ready(); err != nil {
		return Principal{}, err
	}

	ctx = rpc.WithCall(ctx, rpc.Call{Caller: rpc.Caller{Kind: rpc.Guest}})
	proof, until, err := s.cfg.ProveForVault(ctx, token, settings)
	if err != nil {
		return Principal{}, err
	}
	return s.entitle(ctx, Principal{Selectors: proof.Selectors, Until: until, restriction: proof.Restriction})
}

// checkRestriction denies a name that the principal's token cannot get, although the policies allow it.
func (p *Principal) checkRestriction(name string, d secret.Decision) error {
	switch {
	case p.restriction != vaultlogin.Unrestricted && d.Guarded:
		return fmt.Errorf("%w: %s is guarded, so the client must log in with an SVID, or with a pod's token for the "+
			"audience that its Kubernetes cluster is registered with", identity.ErrDenied, name)
	case p.restriction == vaultlogin.AccountToken && secret.Reserved(name):
		return fmt.Errorf("%w: a token that names no pod cannot use %s. The client must log in with an SVID or a "+
			"pod's token", identity.ErrDenied, name)
	}
	return nil
}

// CheckLeaseAccess applies a token's restriction to looking up and revoking a database's leases, which need no policy.
// Otherwise, a service that replays a pod's token could revoke a guarded login of that pod.
func (s *Service) CheckLeaseAccess(p Principal, database string) error {
	name := secret.DatabasePrefix + database
	if secret.CheckName(name) != nil {
		return identity.ErrNotFound
	}
	return p.checkRestriction(name, s.decide(p.IDs, name, secret.Read))
}
