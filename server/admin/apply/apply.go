// Package apply serves configuration as files: it exports records, compares desired ones with the stored ones, and
// makes all changes in one transaction.
//
// It has no rules of its own about who may store what. Each change takes the path of package write, and is recorded as
// the single call that would make it. kinds.go says how the records of each kind are identified, match.go finds the
// changes, and run.go takes them through the steps. memory.go bounds the memory of all calls together.
package apply

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"runtime/debug"
	"strings"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/admin/adminapi"
	"countersign.io/countersign/server/admin/login"
	"countersign.io/countersign/server/admin/scopes"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/identities/acmeaccounts"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/identities/providers"
)

const (
	// maxAttempts is how often a call plans anew after a concurrent change.
	maxAttempts = 5
	// answerBytes is the size at which a message of an answer is full, well below gRPC's limit of 4 MiB.
	answerBytes = 1 << 20
	// maxRequestBytes bounds the records of one call.
	maxRequestBytes = 2 * manifest.MaxBytes
)

// Config is what a Service needs. All of it is required.
type Config struct {
	peers.Self
	RPC         *rpc.Server
	Note        func(kind string, e audit.Event) // that of audit.Log
	ReadBarrier func(context.Context) error
	Planner     *effects.Planner
	Access      *access.Service
	Operator    *adminapi.Service
	Partners    *federations.Service
	Providers   *providers.Service
	Scopes      *scopes.Service
	People      *login.Service
	Accounts    *acmeaccounts.Service
	Writes      *write.Path
}

// State is the replicated state; package store documents the methods. Writes must honour package txn.
type State interface {
	access.State
	acmeaccounts.Store
	adminapi.State
	federations.State
	login.Store
	providers.Store
	scopes.State
	write.State
	write.RuleStore
	write.PolicyStore
	ruleLister
	transactions
}

type ruleLister interface {
	Intentions(after string, limit int) (page []*identity.Intention, next string)
	SecretPolicies() []secret.Policy
}

type transactions interface {
	EntriesByAge() []*identity.Entry
	ReadTogether(read func()) (revision uint64)
}

// Service serves the Manifests API.
type Service struct {
	adminv1.UnsafeManifestsServer
	cfg    Config
	state  State
	memory *budget
	// Each method works on a copy of all stored records, and so serves one call at a time. The turns are separate so
	// that no Apply waits for a read.
	exporting, diffing, applying *semaphore.Weighted
}

// New starts nothing. The runtime's memory limit must be set already.
func New(state State, cfg Config) *Service {
	return &Service{
		cfg: cfg, state: state, memory: newBudget(debug.SetMemoryLimit(-1)),
		exporting: semaphore.NewWeighted(1), diffing: semaphore.NewWeighted(1), applying: semaphore.NewWeighted(1),
	}
}

// readAll returns the values of all records at one revision, by kind.
func (s *Service) readAll() (all map[*manifest.Kind][]any, revision uint64) {
	all = map[*manifest.Kind][]any{}
	revision = s.state.ReadTogether(func() {
		for _, k := range kinds() {
			all[k.file()] = k.readAll(s.state)
		}
	})
	return all, revision
}

// visible returns a function that reports whether the caller may see a record.
func (s *Service) visible(ctx context.Context) func(any) bool {
	if visible := s.cfg.Writes.Visible(ctx); visible != nil {
		return visible
	}
	return func(any) bool { return true }
}

// Export sends the records that the caller may see and that have not expired.
func (s *Service) Export(req *adminv1.ExportRequest, stream grpc.ServerStreamingServer[adminv1.ExportResponse]) error {
	return s.memory.run(stream.Context(), true, func(ctx context.Context, memory *lease) error {
		records, err := s.exported(ctx, memory, req.Owner)
		if err != nil {
			return err
		}
		return manifest.Send(records, func(part []*adminv1.ManifestRecord) error {
			return stream.Send(&adminv1.ExportResponse{Records: part})
		})
	})
}

func (s *Service) exported(ctx context.Context, memory *lease, owner string) ([]manifest.Record, error) {
	if err := s.exporting.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer s.exporting.Release(1)

	all, _ := s.readAll()
	var records []manifest.Record
	now, visible, byFile := s.cfg.Now(), s.visible(ctx), map[*manifest.Kind]anyKind{}
	for _, k := range kinds() {
		byFile[k.file()] = k
	}
	for _, k := range manifest.Kinds() {
		for _, v := range all[k] {
			ofOtherOwner := owner != "" && *manifest.Owner(v) != owner
			if manifest.Expired(v, now) || ofOtherOwner || !visible(v) {
				continue
			}
			if err := cmp.Or(ctx.Err(), memory.grow(exportCost)); err != nil {
				return nil, err
			}
			records = append(records, manifest.Record{Value: k.ForExport(byFile[k].inFile(v))})
		}
	}
	return records, nil
}

type applyStream = grpc.BidiStreamingServer[adminv1.ApplyRequest, adminv1.ApplyResponse]

// Diff says what Apply would do.
func (s *Service) Diff(stream applyStream) error {
	return s.memory.run(stream.Context(), true, func(ctx context.Context, memory *lease) error {
		return s.serve(ctx, stream, memory, true)
	})
}

// Apply makes all changes, or none.
func (s *Service) Apply(stream applyStream) error {
	return s.memory.run(stream.Context(), false, func(ctx context.Context, memory *lease) error {
		return s.serve(ctx, stream, memory, false)
	})
}

func (s *Service) serve(ctx context.Context, stream applyStream, memory *lease, dry bool) error {
	options, records, err := receive(stream, memory)
	if err != nil {
		return err
	}
	if dry {
		if ctx, err = s.withScopesOfApply(ctx, options, records); err != nil {
			return err
		}
	}
	answer, err := s.runInTurn(ctx, memory, options, records, dry)
	if answer == nil {
		return err
	}
	// A caller who has gone away does not turn a change that was made into a failure on the record.
	sendErr := send(stream, answer)
	if err == nil && answer.Revision == 0 {
		return sendErr
	}
	return err
}

// runInTurn plans again while concurrent changes get in the way.
func (s *Service) runInTurn(ctx context.Context, memory *lease, options *adminv1.ApplyOptions,
	records []manifest.Record, dry bool) (*adminv1.ApplyResponse, error) {
	queue := s.applying
	if dry {
		queue = s.diffing
	}
	if err := queue.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer queue.Release(1)
	if err := memory.pin(true); err != nil {
		return nil, err
	}

	received := memory.size()
	for attempt := 1; ; attempt++ {
		// Matching makes a normalized copy of each record, and indexes it.
		memory.shrinkTo(received)
		if err := memory.grow(received - callCost); err != nil {
			return nil, err
		}
		if err := s.cfg.ReadBarrier(ctx); err != nil { // receiving and waiting may have taken long
			return nil, fmt.Errorf("confirming with the leader that this member is up to date: %w", err)
		}
		x := s.newRun(ctx, memory, options, dry)
		x.repeated = attempt > 1
		err := x.run(ctx, records)
		if errors.Is(err, errConflict) && attempt < maxAttempts {
			continue
		}
		if !dry {
			rpc.About(ctx, "", x.details()...)
		}
		answer := x.answer(err)
		if dry && len(answer.GetChanges()) > 0 {
			answer.InUse = x.inUse(ctx)
		}
		// The next call begins while this one sends, for as long as its client takes.
		sending := received + answerCost(answer)
		memory.shrinkTo(sending)
		// A change that was made gets its answer. Other answers must fit, and a client that stalls may lose its own.
		if answer != nil && x.revision == 0 {
			if err := cmp.Or(memory.grow(sending-memory.size()), memory.pin(false)); err != nil {
				return nil, err
			}
		}
		return answer, err
	}
}

// receive reserves the memory for each message before it decodes the records.
func receive(stream applyStream, memory *lease) (options *adminv1.ApplyOptions, records []manifest.Record, _ error) {
	for size := 0; ; {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, nil, err
		}
		if options == nil {
			if options = m.Options; options == nil {
				break
			}
		}
		if size += proto.Size(m); size > maxRequestBytes || len(records)+len(m.Records) > manifest.MaxRecords {
			return nil, nil, fmt.Errorf("%w: the files to apply have more than %d records or %d MiB. Split them, and "+
				"apply each part with its own --owner",
				identity.ErrInvalid, manifest.MaxRecords, maxRequestBytes>>20)
		}
		if err := memory.grow(decodedCost(m)); err != nil {
			return nil, nil, err
		}
		for _, w := range m.Records {
			r, err := manifest.FromWire(w)
			if err != nil {
				return nil, nil, fmt.Errorf("%s: %w", rpc.ShortText(w.Place), err)
			}
			r.Place = manifest.ShortPlace(r.Place)
			records = append(records, r)
		}
	}
	if options == nil || int(options.Records) != len(records) {
		return nil, nil, fmt.Errorf("%w: the apply request is malformed. It must send the options first, and then "+
			"exactly the declared number of records. This is a bug in the calling program",
			identity.ErrInvalid)
	}
	return options, records, checkOptions(options)
}

func checkOptions(o *adminv1.ApplyOptions) (err error) {
	owner, scope, scoped := strings.Cut(o.Owner, "@")
	for _, name := range []string{owner, o.TakeFrom} {
		if name != "" {
			err = errors.Join(err, manifest.CheckOwner(name))
		}
	}
	switch {
	case scoped && scope == "":
		return fmt.Errorf("%w: the name of the scope is empty", identity.ErrInvalid)
	case owner == "" && (o.Prune || o.TakeFrom != ""):
		return fmt.Errorf("%w: --prune and --take-from need --owner, such as --owner git", identity.ErrInvalid)
	case owner != "" && o.IgnoreOwners:
		return fmt.Errorf("%w: owner and ignore_owners cannot be used together. This is a bug in the calling program",
			identity.ErrInvalid)
	}
	return err
}

// send divides an answer into messages.
func send(stream applyStream, answer *adminv1.ApplyResponse) error {
	m, size := &adminv1.ApplyResponse{}, 0
	var err error
	grew := func(n int) {
		if size += n; size >= answerBytes && err == nil {
			err, m, size = stream.Send(m), &adminv1.ApplyResponse{}, 0
		}
	}
	for _, f := range answer.Faults {
		m.Faults = append(m.Faults, f)
		grew(len(f))
	}
	for _, w := range answer.NamedWarnings {
		m.Warnings, m.NamedWarnings = append(m.Warnings, w.Text), append(m.NamedWarnings, w)
		grew(2 * proto.Size(w))
	}
	for _, r := range answer.Unlisted {
		m.Unlisted = append(m.Unlisted, r)
		grew(proto.Size(r))
	}
	for _, c := range answer.Changes {
		m.Changes = append(m.Changes, c)
		grew(proto.Size(c))
	}
	if err != nil {
		return err
	}
	m.Unchanged, m.Revision, m.UnlistedKnown = answer.Unchanged, answer.Revision, answer.UnlistedKnown
	m.InUse = answer.InUse
	return stream.Send(m)
}
