package adapt

import (
	"context"
	"errors"
	"iter"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/anchor"
	"countersign.io/countersign/internal/state/epoch"
	"countersign.io/countersign/secret"
)

// older stands in for a dependency that lacks some methods. It uses each one that is there, so a new method does not
// turn off what worked before. Otherwise a read finds nothing or scans, and a write returns errors.ErrUnsupported.
type older struct {
	given    any
	accounts authn.Accounts // nil: those of given
}

func (o older) ACMEAccount(name string) (*identity.ACMEAccount, bool) {
	if has, ok := o.given.(interface {
		ACMEAccount(name string) (*identity.ACMEAccount, bool)
	}); ok {
		return has.ACMEAccount(name)
	}
	return nil, false
}

func (o older) ACMEAccounts() []identity.ACMEAccount {
	if has, ok := o.given.(interface{ ACMEAccounts() []identity.ACMEAccount }); ok {
		return has.ACMEAccounts()
	}
	return nil
}

func (o older) AgentsOfMachine(a *identity.Agent) []*identity.Agent {
	if has, ok := o.given.(interface {
		AgentsOfMachine(a *identity.Agent) []*identity.Agent
	}); ok {
		return has.AgentsOfMachine(a)
	}
	return nil
}

func (o older) AuditLogs() ([]anchor.Log, error) {
	if has, ok := o.given.(interface{ AuditLogs() ([]anchor.Log, error) }); ok {
		return has.AuditLogs()
	}
	return nil, nil
}

func (o older) BanAndRevoke(ctx context.Context, r revocation.Record) error {
	if has, ok := o.given.(interface {
		BanAndRevoke(ctx context.Context, r revocation.Record) error
	}); ok {
		return has.BanAndRevoke(ctx, r)
	}
	return errors.ErrUnsupported
}

func (o older) DeleteKubeClusterAndRevoke(ctx context.Context, r revocation.Record) error {
	if has, ok := o.given.(interface {
		DeleteKubeClusterAndRevoke(ctx context.Context, r revocation.Record) error
	}); ok {
		return has.DeleteKubeClusterAndRevoke(ctx, r)
	}
	return errors.ErrUnsupported
}

func (o older) BeginEpoch(ctx context.Context, b epoch.Break) error {
	if has, ok := o.given.(interface {
		BeginEpoch(ctx context.Context, b epoch.Break) error
	}); ok {
		return has.BeginEpoch(ctx, b)
	}
	return errors.ErrUnsupported
}

func (o older) Bundle() *identity.Bundle {
	if has, ok := o.given.(interface{ Bundle() *identity.Bundle }); ok {
		return has.Bundle()
	}
	return &identity.Bundle{}
}

func (o older) DownstreamEntries(id string) []*identity.Entry {
	if has, ok := o.given.(interface {
		DownstreamEntries(id string) []*identity.Entry
	}); ok {
		return has.DownstreamEntries(id)
	}
	return o.scanDownstreams(id)
}

func (o older) EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry] {
	if has, ok := o.given.(interface {
		EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry]
	}); ok {
		return has.EntriesFor(wanted)
	}
	return o.scanEntries(wanted)
}

func (o older) Federations() []identity.Federation {
	if has, ok := o.given.(interface{ Federations() []identity.Federation }); ok {
		return has.Federations()
	}
	return nil
}

func (o older) IntentionsOverlapping(from, to identity.Pattern, limit int) ([]*identity.Intention, bool) {
	if has, ok := o.given.(interface {
		IntentionsOverlapping(from, to identity.Pattern, limit int) (rules []*identity.Intention, complete bool)
	}); ok {
		return has.IntentionsOverlapping(from, to, limit)
	}
	return nil, false
}

func (o older) MatchWithoutFacts(sel []identity.Selector, only []string, limit int) ([]*identity.Entry, bool) {
	if has, ok := o.given.(interface {
		MatchWithoutFacts(sel []identity.Selector, only []string, limit int) (entries []*identity.Entry, complete bool)
	}); ok {
		return has.MatchWithoutFacts(sel, only, limit)
	}
	return nil, false
}

func (o older) SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) ([]*secret.Policy, bool) {
	if has, ok := o.given.(interface {
		SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) (all []*secret.Policy, complete bool)
	}); ok {
		return has.SecretPoliciesOverlapping(prefix, id, limit)
	}
	return nil, false
}

func (o older) Foreign() []identity.Foreign {
	if has, ok := o.given.(interface{ Foreign() []identity.Foreign }); ok {
		return has.Foreign()
	}
	return nil
}

func (o older) History() epoch.History {
	if has, ok := o.given.(interface{ History() epoch.History }); ok {
		return has.History()
	}
	return epoch.History{}
}

func (o older) Level() uint32 {
	if has, ok := o.given.(interface{ Level() uint32 }); ok {
		return has.Level()
	}
	return 0
}

func (o older) LongestEntryTTLs() (x509, jwt time.Duration) {
	if has, ok := o.given.(interface {
		LongestEntryTTLs() (x509, jwt time.Duration)
	}); ok {
		return has.LongestEntryTTLs()
	}
	return o.scanTTLs()
}

func (o older) Members() []identity.Member {
	if has, ok := o.given.(interface{ Members() []identity.Member }); ok {
		return has.Members()
	}
	return nil
}

func (o older) Provider(name string) (*identity.Provider, bool) {
	if has, ok := o.given.(interface {
		Provider(name string) (*identity.Provider, bool)
	}); ok {
		return has.Provider(name)
	}
	return nil, false
}

func (o older) Providers() []identity.Provider {
	if has, ok := o.given.(interface{ Providers() []identity.Provider }); ok {
		return has.Providers()
	}
	return nil
}

func (o older) RaiseSequence(ctx context.Context, to uint64) error {
	if has, ok := o.given.(interface {
		RaiseSequence(ctx context.Context, to uint64) error
	}); ok {
		return has.RaiseSequence(ctx, to)
	}
	return errors.ErrUnsupported
}

func (o older) Revision() uint64 {
	if has, ok := o.given.(interface{ Revision() uint64 }); ok {
		return has.Revision()
	}
	return 0
}

func (o older) Revocation(key string) (*revocation.Record, bool) {
	if has, ok := o.given.(interface {
		Revocation(key string) (*revocation.Record, bool)
	}); ok {
		return has.Revocation(key)
	}
	return nil, false
}

func (o older) Revocations() *revocation.Set {
	if has, ok := o.given.(interface{ Revocations() *revocation.Set }); ok {
		return has.Revocations()
	}
	return nil
}

func (o older) Revoke(ctx context.Context, r revocation.Record) (revocation.Record, error) {
	if has, ok := o.given.(interface {
		Revoke(ctx context.Context, r revocation.Record) (revocation.Record, error)
	}); ok {
		return has.Revoke(ctx, r)
	}
	return revocation.Record{}, errors.ErrUnsupported
}

func (o older) RoleBindings() []identity.RoleBinding {
	if has, ok := o.given.(interface{ RoleBindings() []identity.RoleBinding }); ok {
		return has.RoleBindings()
	}
	return nil
}

func (o older) LeftRoots() []identity.LeftRoot {
	if has, ok := o.given.(interface{ LeftRoots() []identity.LeftRoot }); ok {
		return has.LeftRoots()
	}
	return nil
}

func (o older) PutLeftRoot(ctx context.Context, r identity.LeftRoot) error {
	if has, ok := o.given.(interface {
		PutLeftRoot(ctx context.Context, r identity.LeftRoot) error
	}); ok {
		return has.PutLeftRoot(ctx, r)
	}
	return errors.ErrUnsupported
}

func (o older) Rotations() []identity.Rotation {
	if has, ok := o.given.(interface{ Rotations() []identity.Rotation }); ok {
		return has.Rotations()
	}
	return nil
}

func (o older) Scope(name string) (*identity.Scope, bool) {
	if has, ok := o.given.(interface {
		Scope(name string) (*identity.Scope, bool)
	}); ok {
		return has.Scope(name)
	}
	return nil, false
}

func (o older) SecretPolicy(prefix string, id identity.Pattern) (*secret.Policy, bool) {
	if has, ok := o.given.(interface {
		SecretPolicy(prefix string, id identity.Pattern) (*secret.Policy, bool)
	}); ok {
		return has.SecretPolicy(prefix, id)
	}
	return o.scanPolicies(prefix, id)
}

func (o older) Tagged(table origin.Table, tag uint32) []string {
	if has, ok := o.given.(interface {
		Tagged(table origin.Table, tag uint32) []string
	}); ok {
		return has.Tagged(table, tag)
	}
	return o.scanTagged(table, tag)
}
