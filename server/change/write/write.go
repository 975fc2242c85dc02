// Package write is the one path of a change to the replicated configuration.
//
// Each kind of record has one function, Kind.Plan, which checks the replacement of an old record by a new one, and
// returns the write with its effects and warnings. Every change takes the same steps: it is authorized (authorize.go),
// planned, judged by package effects, and written. A change that would open access as a side effect is refused in
// the third step, unless the caller accepts that by name. A handler commits one change, a preview runs that handler in
// a txn.Trial, and diff and apply put many into a Batch.
package write

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/txn"
)

// Kind says how the records of one type are changed. In its functions, old is nil for a creation and next for a
// deletion. Every field is required.
type Kind[T any] struct {
	Table string // its name in a precondition
	Key   func(*T) string
	// Revision returns what a precondition compares.
	Revision func(*T) uint64
	// Call returns the single call that makes the change. Its row gives the role and the audit record.
	Call func(old, next *T) (method string, req any)
	// Plan checks the change against the view with which the Kind was made, and adds to the report what package
	// effects does not know. It must leave to the store what the store checks, and must honour Offline.
	Plan func(ctx context.Context, r *effects.Report, old, next *T) (Write[T], error)
}

// Write proposes one command, and returns the record as it was stored. It must pass its context to the store.
type Write[T any] func(context.Context) (T, error)

// ByKey returns the Write for a method of the store that takes a key and returns no record.
func ByKey[T any](method func(context.Context, string) error, key string) Write[T] {
	return func(ctx context.Context) (none T, _ error) { return none, method(ctx, key) }
}

// Change is the creation, update or deletion of one record.
type Change struct {
	view.Change
	Report effects.Report
	// Call is that of the Kind.
	Call func() (method string, req any)
	// Condition holds while the stored record is Old.
	Condition func() txn.Record

	plan    func(context.Context) (write func(context.Context) error, _ error)
	restsOn []txn.Record // see authorize
}

// Change returns the replacement of old by next, for a Batch.
func (k *Kind[T]) Change(old, next *T) *Change { return k.change(old, next, new(T)) }

func (k *Kind[T]) change(old, next, kept *T) *Change {
	c := &Change{Change: view.ChangeOf(old, next), Call: func() (string, any) { return k.Call(old, next) }}
	c.Condition = func() txn.Record {
		r := txn.Record{Kind: k.Table, Key: k.Key(cmp.Or(old, next))}
		if old != nil {
			r.Revision = k.Revision(old)
		}
		return r
	}
	c.plan = func(ctx context.Context) (func(context.Context) error, error) {
		write, err := k.Plan(ctx, &c.Report, old, next)
		return func(ctx context.Context) (err error) {
			*kept, err = write(ctx)
			return err
		}, err
	}
	return c
}

// Config is what a Path needs. All of it is required.
type Config struct {
	TrustDomain spiffeid.TrustDomain
	Now         func() time.Time
	// These two are made after some of the services that write.
	RPC     func() *rpc.Server
	Planner func() *effects.Planner

	ReadBarrier func(context.Context) error
}

// State is the replicated state. Its writes must honour package txn.
type State interface {
	view.State
	Revocations() *revocation.Set
	Stranded() (map[string]orphaned.Note, error)
	transactions
}

type transactions interface {
	Revision() uint64
	TryTxn(ctx context.Context, t *txn.Txn) (txn.Result, error)
	CommitTxn(ctx context.Context, t *txn.Txn) (txn.Result, error)
}

// Path takes changes through their steps.
type Path struct {
	cfg   Config
	state State
}

// New starts nothing.
func New(state State, cfg Config) *Path { return &Path{cfg: cfg, state: state} }

// Find returns the record that a call replaces or deletes, or nil if the cluster has none.
func Find[T any](ctx context.Context, p *Path, key string, find func(string) (*T, bool)) (*T, error) {
	if err := p.cfg.Planner().CatchUp(ctx); err != nil {
		return nil, err
	}
	old, ok := find(key)
	if !ok && !txn.InTrial(ctx) { // another member may have made it a moment ago
		if err := p.cfg.ReadBarrier(ctx); err != nil {
			return nil, fmt.Errorf("confirming with the leader that this member is up to date: %w", err)
		}
		old, ok = find(key)
	}
	if !ok {
		return nil, nil
	}
	return old, nil
}

// Commit makes one change, and returns the stored record and the texts of the warnings. old must come from Find.
func Commit[T any](ctx context.Context, p *Path, k *Kind[T], old, next *T) (kept T, warnings []string, err error) {
	c := k.change(old, next, &kept)
	err = p.commit(ctx, c)
	if err == nil {
		stored := c.New
		if next != nil && !reflect.ValueOf(kept).IsZero() { // the store may have chosen its key
			stored = &kept
		}
		rpc.About(ctx, "", p.describe(c, stored)...)
	}
	keepTried(ctx, c)
	return kept, c.Report.Texts(), err
}

// keepTried hands the report of a change to Try.
func keepTried(ctx context.Context, c *Change) {
	if tried, ok := ctx.Value(triedKey{}).(*effects.Report); ok {
		*tried = c.Report
	}
}

func (p *Path) commit(ctx context.Context, c *Change) (err error) {
	planner, v := p.cfg.Planner(), view.New(p.state, c.Change)
	if c.Old == nil {
		if err := planner.CatchUp(ctx); err != nil {
			return err
		}
	}
	if c.restsOn, err = p.authorize(ctx, v, c); err != nil {
		return err
	}
	write, err := c.plan(ctx)
	if err != nil {
		return err
	}
	if len(c.restsOn) > 0 {
		ctx = txn.Require(ctx, append(c.restsOn, txn.Required(ctx)...))
	}
	return planner.Commit(ctx, v, &c.Report, write)
}

type triedKey struct{}

// Try runs a handler up to its first write, which is only tried. It returns the handler's refusal, or else the report
// of its Commit. wrote is false if the handler found nothing to write.
func Try[Req, Resp any](ctx context.Context, handler func(context.Context, Req) (Resp, error),
	req Req) (_ *effects.Report, wrote bool, _ error) {
	report := new(effects.Report)
	_, err := handler(txn.Trial(context.WithValue(ctx, triedKey{}, report)), req)
	if errors.Is(err, txn.ErrTried) {
		return report, true, nil
	}
	return report, false, err
}

// Preview is Try for a handler that commits a change. The summary begins the answer.
func Preview[Req, Resp any](ctx context.Context, handler func(context.Context, Req) (Resp, error), req Req,
	summary ...string) (*adminv1.PreviewResponse, error) {
	report, _, err := Try(ctx, handler, req)
	if err != nil {
		return nil, err
	}
	return report.Response(summary...), nil
}

type offlineKey struct{}

// Offline reports whether a change is planned only to be shown to a caller who could not make it. Its checks must then
// read no file and make no connection, which would lend that caller the member's access.
func Offline(ctx context.Context) bool { return ctx.Value(offlineKey{}) != nil }
