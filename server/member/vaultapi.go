package member

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/databases"
	"countersign.io/countersign/server/secrets/vaultapi"
	"countersign.io/countersign/store"
)

// vaultPort lets the port for Vault's clients be bound before there is a server. Its handler is set before it runs.
type vaultPort struct{ http.Handler }

// connectVaultPort gives the port its handler, if it is configured.
func (m *member) connectVaultPort() (err error) {
	c := m.c.VaultAPI
	if c.Listen == "" {
		return nil
	}
	service := vaultSecrets{
		m.server.Secrets(), m.server.CountReason, m.server.Credentials(), m.node.ReadBarrier, m.hooks.now,
		vaultLogins(&c),
	}
	leases, writer := vaultLeases{service, m.server.Databases()}, m.store.Writer(m.node)
	m.vaultPort.Handler, err = vaultapi.New(vaultapi.Config{
		TrustDomain: m.td, Audience: c.Audience, TokenTTL: c.TokenTTL, TokenMaxTTL: c.TokenMaxTTL, Origins: m.origins,
		KVMount: c.KVMount, KVMounts: orZero(c.KVMounts), DatabaseMount: c.DatabaseMount, TransitMount: c.TransitMount,
		Service: service, Transit: service.transit, Leases: leases, Renewals: vaultRenewals{leases, m.store, writer},
		Revocations: vaultRevocations{service, m.store, writer}, Authorities: m.store.Authorities,
		Seal: m.sealForAll, Open: m.openUndropped, Ready: m.server.Ready, Now: m.hooks.now, Log: m.log,
		NoteUnserved: service.noteUnserved,
	})
	return err
}

func vaultLogins(c *config.VaultAPI) vaultlogin.Settings {
	return vaultlogin.Settings{
		Audiences: orZero(c.KubeAudiences), AccountTokens: orZero(c.KubeAccountTokens), Providers: orZero(c.Providers),
	}
}

func orZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}

// vaultSecrets is the vaultapi.Service.
type vaultSecrets struct {
	secrets     *secrets.Service
	count       func(error) // counts a refusal; ignores nil
	credentials *authn.Checker
	catchUp     func(context.Context) error
	now         func() time.Time
	logins      vaultlogin.Settings
}

func whoIs(c vaultapi.Caller) audit.Who {
	if c.ID.IsZero() {
		return audit.Who{Kind: "guest", Address: c.Addr.String()}
	}
	return audit.Who{Kind: "workload", ID: c.ID.String(), Serial: c.Serial, Address: c.Addr.String()}
}

// principal also returns the context that names the caller in audit records.
func (v vaultSecrets) principal(ctx context.Context, c vaultapi.Caller) (context.Context, secrets.Principal, error) {
	ctx = secrets.WithRequest(ctx, c.Request, whoIs(c))
	p, err := v.establish(ctx, c)
	if err != nil && !errors.Is(err, identity.ErrUnavailable) && !errors.Is(err, identity.ErrExhausted) {
		err = fmt.Errorf("%w: %s", identity.ErrUnauthenticated,
			strings.Replace(err.Error(), identity.ErrUnauthenticated.Error()+": ", "", 1))
	}
	if c.Until.IsZero() { // a login, which the handler notes
		return ctx, p, err
	}
	if err != nil {
		v.Note(c, "", err)
	}
	if p.Until.IsZero() || c.Until.Before(p.Until) {
		p.Until = c.Until
	}
	p.Capped = true
	return ctx, p, err
}

func (v vaultSecrets) establish(ctx context.Context, c vaultapi.Caller) (p secrets.Principal, err error) {
	if c.PodToken != "" {
		return v.secrets.VaultPrincipal(ctx, c.PodToken, v.logins)
	}
	svid := authn.Principal{
		ID: c.ID, Authority: c.Authority, Issued: c.Issued, Expires: c.Expires, Origin: origin.Origin{Basis: c.Basis},
		Mark: revocation.Mark(c.Mark),
	}
	svid.Serial, _ = revocation.ParseSerial(c.Serial) // a JWT-SVID has none
	p.IDs, p.Basis, p.Serial, p.Mark = []string{c.ID.String()}, c.Basis, c.Serial, c.Mark
	p.Still = func() ([]string, error) {
		return []string{c.ID.String()}, v.credentials.CheckRecords(svid, authn.Vault)
	}
	_, err = v.credentials.Confirm(ctx, svid, authn.Vault)
	return p, err
}

func (v vaultSecrets) Identify(ctx context.Context, c vaultapi.Caller) ([]string, error) {
	_, p, err := v.principal(ctx, c)
	return p.IDs, err
}

func (v vaultSecrets) Read(ctx context.Context, c vaultapi.Caller, name string,
	version uint64) (vaultapi.Secret, error) {
	ctx, p, err := v.principal(ctx, c)
	if err != nil {
		return vaultapi.Secret{}, err
	}
	s, _, err := v.secrets.Read(ctx, p, name, version, "")
	v.count(err)
	if err != nil {
		return vaultapi.Secret{}, err
	}
	return vaultapi.Secret{ID: s.Id, Value: s.Value, Version: vaultapi.Version{
		Number: s.Version, Created: api.TimeFromWire(s.CreatedAt), Expires: api.TimeFromWire(s.ExpiresAt),
		RenewBy: api.TimeFromWire(s.RefreshAt),
	}}, nil
}

func (v vaultSecrets) Versions(ctx context.Context, c vaultapi.Caller, name string) ([]vaultapi.Version, error) {
	ctx, p, err := v.principal(ctx, c)
	if err != nil {
		return nil, err
	}
	all, err := v.secrets.Describe(ctx, p, name)
	v.count(err)
	out := make([]vaultapi.Version, len(all))
	for i, x := range all {
		out[i] = vaultapi.Version{Number: x.Number, Created: x.CreatedAt, Expires: x.ExpiresAt}
	}
	return out, err
}

func (v vaultSecrets) List(ctx context.Context, c vaultapi.Caller, prefix, after string) ([]string, string, error) {
	ctx, p, err := v.principal(ctx, c)
	if err != nil {
		return nil, "", err
	}
	page, err := v.secrets.List(ctx, p, prefix, after)
	v.count(err)
	return page.GetNames(), page.GetNext(), err
}

func (v vaultSecrets) Note(c vaultapi.Caller, id string, err error) {
	v.count(err)
	v.secrets.NoteLogin(secrets.WithRequest(context.Background(), c.Request, whoIs(c)), id, c.Until, err)
}

func (v vaultSecrets) noteUnserved(ctx context.Context, c vaultapi.Caller, directory string) error {
	ctx, p, err := v.principal(ctx, c)
	if err != nil {
		return err
	}

	v.count(identity.ErrDenied)
	v.secrets.NoteUnserved(ctx, p, directory)
	return nil
}

func (v vaultSecrets) transit(ctx context.Context, c vaultapi.Caller, u vaultapi.KeyUse) (vaultapi.KeyResult, error) {
	ctx, p, err := v.principal(ctx, c)
	if err != nil {
		return vaultapi.KeyResult{}, err
	}
	res, err := v.secrets.Transit(ctx, p, &secretv1.TransitRequest{
		Operation: u.Operation, Key: u.Key, Input: u.Input, Context: u.Context, Proof: u.Proof,
	})
	v.count(err)
	return vaultapi.KeyResult{Output: res.GetOutput(), Valid: res.GetValid(), Version: res.GetKeyVersion()}, err
}

// vaultRevocations is the vaultapi.Revocations.
type vaultRevocations struct {
	vaultSecrets
	state  *store.Store
	writer *store.Writer
}

func (v vaultRevocations) Revoked(id string, t secret.Token) bool { return v.state.TokenRevoked(id, t) }

func (v vaultRevocations) Revoke(ctx context.Context, c vaultapi.Caller, id string, t secret.Token) error {
	err := v.writer.RevokeToken(ctx, v.now(), id, t)
	v.secrets.NoteLogout(secrets.WithRequest(context.Background(), c.Request, whoIs(c)), id, c.Until, err)
	return err
}

// vaultLeases is the vaultapi.Leases.
type vaultLeases struct {
	vaultSecrets
	databases *databases.Service
}

// holder also catches up with the leader, so that a lease that another member has just made does not seem to be gone.
func (v vaultLeases) holder(ctx context.Context, c vaultapi.Caller) (secrets.Principal, error) {
	ctx, p, err := v.principal(ctx, c)
	if err != nil {
		return p, err
	}
	if err := v.catchUp(ctx); err != nil {
		return p, fmt.Errorf("%w: catching up with the leader: %v", identity.ErrUnavailable, err)
	}
	return p, nil
}

func (v vaultLeases) Lease(ctx context.Context, c vaultapi.Caller, database, id string) (vaultapi.Version, error) {
	p, err := v.holder(ctx, c)
	if err != nil {
		return vaultapi.Version{}, err
	}

	var l *secret.Lease
	if err = v.secrets.CheckLeaseAccess(p, database); err == nil {
		l, err = v.databases.Held(p, database, id)
	}
	if err != nil {
		v.note(c, p, "database.lookup", database, id, err)
		return vaultapi.Version{}, err
	}
	return vaultapi.Version{Created: l.CreatedAt, Expires: l.ExpiresAt}, nil
}

func (v vaultLeases) Revoke(ctx context.Context, c vaultapi.Caller, database, id string) error {
	p, err := v.holder(ctx, c)
	if err != nil {
		return err
	}

	if err = v.secrets.CheckLeaseAccess(p, database); err == nil {
		err = v.databases.Release(ctx, p, database, id)
	}
	v.note(c, p, "database.revoke", database, id, err)
	if errors.Is(err, identity.ErrNotFound) {
		return nil
	}
	return err
}

// note audits a call, unless its lease had already ended.
func (v vaultLeases) note(c vaultapi.Caller, p secrets.Principal, action audit.Action, database, id string, err error) {
	if !errors.Is(err, identity.ErrNotFound) {
		v.count(err)
		ctx := secrets.WithRequest(context.Background(), c.Request, whoIs(c))
		v.secrets.NoteLease(ctx, p, action, database, id, err)
	}
}

// renewalCatchUp bounds a renewal's wait for a leader.
const renewalCatchUp = 3 * time.Second

// vaultRenewals is the vaultapi.Renewals.
type vaultRenewals struct {
	vaultLeases
	state  *store.Store
	writer *store.Writer
}

func (v vaultRenewals) RenewedUntil(id string, t secret.Token) (int64, error) {
	return v.state.TokenRenewedUntil(id, t)
}

// RenewToken is audited as a login with the new expiry.
func (v vaultRenewals) RenewToken(ctx context.Context, c vaultapi.Caller, id string, t secret.Token) error {
	err := v.writer.RenewToken(ctx, v.now(), id, t)
	c.Until = time.Unix(t.Until, 0)
	v.Note(c, id, err)
	return err
}

func (v vaultRenewals) RenewLease(ctx context.Context, c vaultapi.Caller, database,
	id string) (vaultapi.Version, error) {
	ctx, p, err := v.principal(ctx, c)
	if err != nil {
		return vaultapi.Version{}, err
	}
	briefly, cancel := context.WithTimeout(ctx, renewalCatchUp)
	defer cancel()
	behind := v.catchUp(briefly)

	var l *databases.Renewal
	g, err := v.secrets.Authorize(p, secret.DatabasePrefix+database, secret.Read)
	if err == nil && behind != nil {
		return vaultapi.Version{}, fmt.Errorf("%w: catching up with the leader: %v", identity.ErrUnavailable, behind)
	} else if err == nil {
		l, err = v.databases.Extend(ctx, g, id)
	}
	if l == nil {
		v.note(c, p, "database.lookup", database, id, err) // the released action of a refused renewal
		return vaultapi.Version{}, err
	}
	return vaultapi.Version{Created: l.CreatedAt, Expires: l.ExpiresAt, RenewBy: l.RenewBy, Warnings: l.Warnings}, err
}

func (v vaultRenewals) PostponeLease(ctx context.Context, login vaultapi.Login, database, id string,
	cause error) (vaultapi.Version, error) {
	l, err := v.databases.Postpone(ctx, databases.Unverified(login), database, id, cause)
	if err != nil {
		v.count(err)
		return vaultapi.Version{}, err
	}
	return vaultapi.Version{Created: l.CreatedAt, Expires: l.ExpiresAt}, nil
}
