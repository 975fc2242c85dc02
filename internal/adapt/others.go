package adapt

import (
	"context"
	"errors"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/secrets/dblogin"
	"countersign.io/countersign/internal/secrets/vaultlogin"
	"countersign.io/countersign/internal/state/anchor"
)

// The real types that package server makes itself are checked in its needs.go.
var (
	_ Pods        = (*kube.Verifier)(nil)
	_ PodSpecs    = (*kube.Verifier)(nil)
	_ KeyComparer = (*kube.Verifier)(nil)
	_ Audit       = (*audit.Log)(nil)
	_ AuditFiles  = (*audit.Log)(nil)
	_ Session     = (*dblogin.Session)(nil)
)

// Pods holds the added methods of *kube.Verifier.
type Pods interface {
	Callbacks(ctx context.Context, cluster, kubeconfig string) ([]kube.Callback, error)
	VerifyTerminating(ctx context.Context, agent *identity.Agent, pod string, expired []byte) (*kube.Claims, error)
	VerifyForVault(context.Context, string, vaultlogin.Settings) (*kube.Claims, vaultlogin.Restriction, error)
}

// PodsOf is like StateOf.
func PodsOf(given any) Pods { return or[Pods](given, older{given: given}) }

func (o older) Callbacks(ctx context.Context, cluster, kubeconfig string) ([]kube.Callback, error) {
	if has, ok := o.given.(interface {
		Callbacks(ctx context.Context, cluster, kubeconfig string) ([]kube.Callback, error)
	}); ok {
		return has.Callbacks(ctx, cluster, kubeconfig)
	}
	return nil, nil
}

func (o older) VerifyTerminating(ctx context.Context, agent *identity.Agent, pod string,
	expired []byte) (*kube.Claims, error) {
	if has, ok := o.given.(interface {
		VerifyTerminating(ctx context.Context, agent *identity.Agent, pod string, expired []byte) (*kube.Claims, error)
	}); ok {
		return has.VerifyTerminating(ctx, agent, pod, expired)
	}
	return nil, nil
}

func (o older) VerifyForVault(ctx context.Context, token string,
	settings vaultlogin.Settings) (*kube.Claims, vaultlogin.Restriction, error) {
	if has, ok := o.given.(interface {
		VerifyForVault(context.Context, string, vaultlogin.Settings) (*kube.Claims, vaultlogin.Restriction, error)
	}); ok {
		return has.VerifyForVault(ctx, token, settings)
	}
	return nil, 0, errors.ErrUnsupported
}

// PodSpecs is issuance.PodSpecs.
type PodSpecs interface {
	Container(ctx context.Context, pod *kube.Claims, id string) ([]identity.Selector, error)
	VerifyCertificateRequest(ctx context.Context, req *identity.PodCertificateRequest) (*kube.Claims, error)
}

// PodSpecsOf returns nil for an older type. Containers and PodCertificateRequests are then refused.
func PodSpecsOf(given any) PodSpecs { return or[PodSpecs](given, nil) }

// KeyComparer is what joining a kube cluster needs of *kube.Verifier.
type KeyComparer interface {
	SameKeys(*identity.KubeCluster) string
}

// KeyComparerOf returns nil for an older type. No kube cluster can then be joined.
func KeyComparerOf(given any) KeyComparer { return or[KeyComparer](given, nil) }

// Audit holds the added methods of *audit.Log.
type Audit interface {
	Activity() []audit.Minute
}

// AuditOf is like StateOf.
func AuditOf(given any) Audit { return or[Audit](given, older{given: given}) }

func (o older) Activity() []audit.Minute {
	if has, ok := o.given.(interface{ Activity() []audit.Minute }); ok {
		return has.Activity()
	}
	return nil
}

// AuditFiles is what anchors need of *audit.Log.
type AuditFiles interface {
	Head() (_ anchor.Head, changed <-chan struct{})
	Holds(context.Context, anchor.Head) (bool, error)
}

// AuditFilesOf returns nil for an older type. Its heads are then not recorded.
func AuditFilesOf(given any) AuditFiles { return or[AuditFiles](given, nil) }

// Clock holds the added methods of *clock.Service.
type Clock interface {
	TimeOnRecord(ctx context.Context) time.Time
}

// ClockOf is like StateOf.
func ClockOf(given any) Clock { return or[Clock](given, older{given: given}) }

func (o older) TimeOnRecord(ctx context.Context) time.Time {
	if has, ok := o.given.(interface {
		TimeOnRecord(ctx context.Context) time.Time
	}); ok {
		return has.TimeOnRecord(ctx)
	}
	return time.Time{}
}

// Cluster holds the added methods of peers.View.
type Cluster interface {
	ReadBarrier(ctx context.Context) error
}

// ClusterOf is like StateOf.
func ClusterOf(given any) Cluster { return or[Cluster](given, older{given: given}) }

func (o older) ReadBarrier(ctx context.Context) error {
	if has, ok := o.given.(interface {
		ReadBarrier(ctx context.Context) error
	}); ok {
		return has.ReadBarrier(ctx)
	}
	return errors.ErrUnsupported
}

// Issuer holds the added methods of *issuance.Service.
type Issuer interface {
	ExpectedIDs(sel []identity.Selector) (ids []string, until time.Time, decided bool)
	Grantable(sel []identity.Selector, only []string) (entries []*identity.Entry, decided bool)
}

// IssuerOf is like StateOf.
func IssuerOf(given any) Issuer { return or[Issuer](given, older{given: given}) }

func (o older) ExpectedIDs(sel []identity.Selector) (ids []string, until time.Time, decided bool) {
	if has, ok := o.given.(interface {
		ExpectedIDs(sel []identity.Selector) (ids []string, until time.Time, decided bool)
	}); ok {
		return has.ExpectedIDs(sel)
	}
	return nil, time.Time{}, false
}

func (o older) Grantable(sel []identity.Selector, only []string) (entries []*identity.Entry, decided bool) {
	if has, ok := o.given.(interface {
		Grantable(sel []identity.Selector, only []string) (entries []*identity.Entry, decided bool)
	}); ok {
		return has.Grantable(sel, only)
	}
	return nil, false
}

// Session holds the added methods of *dblogin.Session.
type Session interface {
	TryLogin(ctx context.Context) error
	CanCreate(ctx context.Context) error
	CanEnd(ctx context.Context, ids []string) error
	SeesClaim(ctx context.Context, id string) (bool, error)
	Logins(ctx context.Context) ([]string, error)
	Warnings() []string
	Extend(ctx context.Context, id string, life time.Duration) error
	TimeLeft(ctx context.Context) (map[string]time.Duration, error)
	LockOut(ctx context.Context, id string) error
	Retire(ctx context.Context, id string, keepRights bool) (string, error)
	HandOver(ctx context.Context) (bool, error)
	ActAsGroup() error
	Compare(ctx context.Context, id string) (dblogin.Difference, error)
	CopySettings(ctx context.Context, id string) (remains dblogin.Difference, copiedAt time.Time, err error)
	OldestSessions(ctx context.Context) (map[string]time.Time, error)
	Owners(ctx context.Context) ([]string, error)
	Missing(ctx context.Context, ids []string) ([]string, error)
	EndOrphanedSessions(ctx context.Context) (busy bool, err error)
	Inspect(ctx context.Context) (dblogin.Setup, error)
	Definers(ctx context.Context) (map[string]string, error)
}

// SessionOf is like StateOf.
func SessionOf(given any) Session { return or[Session](given, older{given: given}) }

func (o older) Extend(ctx context.Context, id string, life time.Duration) error {
	if has, ok := o.given.(interface {
		Extend(ctx context.Context, id string, life time.Duration) error
	}); ok {
		return has.Extend(ctx, id, life)
	}
	return errors.ErrUnsupported
}

func (o older) TimeLeft(ctx context.Context) (map[string]time.Duration, error) {
	if has, ok := o.given.(interface {
		TimeLeft(ctx context.Context) (map[string]time.Duration, error)
	}); ok {
		return has.TimeLeft(ctx)
	}
	return nil, nil
}

func (o older) LockOut(ctx context.Context, id string) error {
	if has, ok := o.given.(interface {
		LockOut(ctx context.Context, id string) error
	}); ok {
		return has.LockOut(ctx, id)
	}
	if has, ok := o.given.(interface {
		Disable(ctx context.Context, id string) error
	}); ok {
		return has.Disable(ctx, id)
	}
	return errors.ErrUnsupported
}

func (o older) Retire(ctx context.Context, id string, keepRights bool) (string, error) {
	if has, ok := o.given.(interface {
		Retire(ctx context.Context, id string, keepRights bool) (string, error)
	}); ok {
		return has.Retire(ctx, id, keepRights)
	}
	if has, ok := o.given.(interface {
		Drop(ctx context.Context, id string) error
	}); ok {
		return "", has.Drop(ctx, id)
	}
	return "", errors.ErrUnsupported
}

func (o older) HandOver(ctx context.Context) (bool, error) {
	if has, ok := o.given.(interface {
		HandOver(ctx context.Context) (bool, error)
	}); ok {
		return has.HandOver(ctx)
	}
	return false, nil
}

func (o older) TryLogin(ctx context.Context) error {
	if has, ok := o.given.(interface {
		TryLogin(ctx context.Context) error
	}); ok {
		return has.TryLogin(ctx)
	}
	return nil
}

func (o older) CanCreate(ctx context.Context) error {
	if has, ok := o.given.(interface {
		CanCreate(ctx context.Context) error
	}); ok {
		return has.CanCreate(ctx)
	}
	return nil
}

func (o older) CanEnd(ctx context.Context, ids []string) error {
	if has, ok := o.given.(interface {
		CanEnd(ctx context.Context, ids []string) error
	}); ok {
		return has.CanEnd(ctx, ids)
	}
	return nil
}

func (o older) SeesClaim(ctx context.Context, id string) (bool, error) {
	if has, ok := o.given.(interface {
		SeesClaim(ctx context.Context, id string) (bool, error)
	}); ok {
		return has.SeesClaim(ctx, id)
	}
	return true, nil
}

func (o older) Logins(ctx context.Context) ([]string, error) {
	if has, ok := o.given.(interface {
		Logins(ctx context.Context) ([]string, error)
	}); ok {
		return has.Logins(ctx)
	}
	return nil, errors.ErrUnsupported
}

func (o older) Warnings() []string {
	if has, ok := o.given.(interface{ Warnings() []string }); ok {
		return has.Warnings()
	}
	return nil
}

func (o older) ActAsGroup() error {
	if has, ok := o.given.(interface {
		ActAsGroup() error
	}); ok {
		return has.ActAsGroup()
	}
	return errors.ErrUnsupported
}

func (o older) Compare(ctx context.Context, id string) (dblogin.Difference, error) {
	if has, ok := o.given.(interface {
		Compare(ctx context.Context, id string) (dblogin.Difference, error)
	}); ok {
		return has.Compare(ctx, id)
	}
	return dblogin.NoDifference, nil
}

func (o older) CopySettings(ctx context.Context, id string) (dblogin.Difference, time.Time, error) {
	if has, ok := o.given.(interface {
		CopySettings(ctx context.Context, id string) (dblogin.Difference, time.Time, error)
	}); ok {
		return has.CopySettings(ctx, id)
	}
	return dblogin.OtherSettings, time.Time{}, errors.ErrUnsupported
}

func (o older) OldestSessions(ctx context.Context) (map[string]time.Time, error) {
	if has, ok := o.given.(interface {
		OldestSessions(ctx context.Context) (map[string]time.Time, error)
	}); ok {
		return has.OldestSessions(ctx)
	}
	return nil, nil
}

func (o older) Owners(ctx context.Context) ([]string, error) {
	if has, ok := o.given.(interface {
		Owners(ctx context.Context) ([]string, error)
	}); ok {
		return has.Owners(ctx)
	}
	return nil, nil
}

func (o older) Missing(ctx context.Context, ids []string) ([]string, error) {
	if has, ok := o.given.(interface {
		Missing(ctx context.Context, ids []string) ([]string, error)
	}); ok {
		return has.Missing(ctx, ids)
	}
	return nil, nil
}

func (o older) EndOrphanedSessions(ctx context.Context) (bool, error) {
	if has, ok := o.given.(interface {
		EndOrphanedSessions(ctx context.Context) (bool, error)
	}); ok {
		return has.EndOrphanedSessions(ctx)
	}
	return false, nil
}

func (o older) Inspect(ctx context.Context) (dblogin.Setup, error) {
	if has, ok := o.given.(interface {
		Inspect(ctx context.Context) (dblogin.Setup, error)
	}); ok {
		return has.Inspect(ctx)
	}
	return dblogin.Setup{}, nil
}

func (o older) Definers(ctx context.Context) (map[string]string, error) {
	if has, ok := o.given.(interface {
		Definers(ctx context.Context) (map[string]string, error)
	}); ok {
		return has.Definers(ctx)
	}
	return nil, nil
}
