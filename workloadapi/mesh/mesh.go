// Package mesh serves proxies on the Workload API's sockets: it sends them the rules of their own identities, takes
// their counts, and asks the members about their peers. Proxies are as untrusted as any other caller.
package mesh

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/capability"
	"countersign.io/countersign/api/delta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// sendTime is how long a proxy may take to read a set. A stuck stream keeps an outdated set in memory.
	sendTime    = time.Minute
	maxReporter = 64 // bytes
	// reportGrace is how long a proxy that lost its identity may still report its last counts and the cuts.
	reportGrace = time.Minute
)

var errNotRead = fmt.Errorf("%w: the proxy did not read the intentions that the agent sent within %v. Check whether "+
	"the proxy is stuck or short of CPU",
	identity.ErrUnavailable, sendTime)

// Sockets identifies callers. *workloadapi.Server implements it, and describes the methods.
type Sockets interface {
	grpc.ServiceRegistrar
	callers
	BeforeSend(ctx context.Context, size int) error
	ChargeMemberCall(ctx context.Context, refused bool)
	Memo(ctx context.Context) *atomic.Value
}

type callers interface {
	Attest(ctx context.Context) (attestor.Func, error)
	Identities(ctx context.Context) (*identity.Update, error)
	WatchIdentities(ctx context.Context, send func(*identity.Update) error) error
}

// Source connects to the members. Its methods must not wait for one. *relay.Relay implements it.
type Source interface {
	delta.Source
	// Rules returns the rules of the SVID's identity, or nil, and a channel that is closed when they may have changed.
	Rules(svid *identity.X509SVID) (*api.Rules, <-chan struct{}, error)
	// Revoked returns the revoked authorities, or nil while they are unknown, and such a channel.
	Revoked() (*api.Revoked, <-chan struct{})
	// Report takes normalized traffic to the SVID's identity. It must count a reporter's sequence number once.
	Report(svid *identity.X509SVID, reporter string, sequence uint64, traffic []identity.Traffic, last bool) error
	// ProxyRuns tells members that a proxy takes calls, until gone is called for one that has not crashed. Unlike
	// CountProxy, it is only for a proxy whose end the agent notices at once.
	ProxyRuns(id string) (gone func(crashed bool))
	// CountAlgorithms tells members which algorithms a proxy does not list as usable, until gone is called.
	CountAlgorithms(id string, usable []string) (gone func())
}

type service struct {
	meshv1.UnsafeMeshServer
	sockets Sockets
	source  Source
	members Members
}

// Register adds the service Mesh to the sockets.
func Register(sockets Sockets, source Source, members Members) {
	meshv1.RegisterMeshServer(sockets, &service{sockets: sockets, source: source, members: members})
}

// watched is the memo of a connection: the SVID whose rules it followed last, and until when it may report under it.
type watched struct {
	svid  *identity.X509SVID
	until time.Time
	// shouldRun is that of the stream's watcher, for the reports on the same connection to set.
	shouldRun *atomic.Bool
}

// reportingAs returns the caller's identities, and one that this process on this connection has just lost.
func (s *service) reportingAs(ctx context.Context) (*identity.Update, error) {
	u, err := s.sockets.Identities(ctx)
	last, _ := s.sockets.Memo(ctx).Load().(watched)
	if now := time.Now(); !now.Before(last.until) || !now.Before(last.svid.NotAfter) {
		return u, err
	}
	svids := []identity.X509SVID{*last.svid}
	if err == nil {
		if _, err := svidOf(u, last.svid.ID.String()); err == nil {
			return u, nil
		}
		svids = append(svids, u.SVIDs...)
	}
	return &identity.Update{SVIDs: svids}, s.sockets.BeforeSend(ctx, 0)
}

// svidOf returns the caller's longest-lived SVID with the ID.
func svidOf(u *identity.Update, id string) (best *identity.X509SVID, err error) {
	for i := range u.SVIDs {
		if s := &u.SVIDs[i]; s.ID.String() == id && (best == nil || s.NotAfter.After(best.NotAfter)) {
			best = s
		}
	}
	if best == nil {
		return nil, fmt.Errorf("%w: %.200q is not an identity of this workload. Check that a registration entry "+
			"gives the workload this SPIFFE ID",
			identity.ErrDenied, id)
	}
	return best, nil
}

// WatchRules follows the caller's identity, and sends from another goroutine. The stream thus ends with the identity
// even if the caller does not read: gRPC interrupts a send when the handler returns.
func (s *service) WatchRules(req *meshv1.WatchRulesRequest, stream grpc.ServerStreamingServer[meshv1.RuleSet]) error {
	if _, err := spiffeid.FromString(req.SpiffeId); err != nil {
		return fmt.Errorf("%w: spiffe_id %.200q: %v", identity.ErrInvalid, req.SpiffeId, err)
	}
	if err := capability.CheckProxy(req); err != nil {
		return err
	}

	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	w := &watcher{service: s, stream: stream, renewed: retry.NewSignal(), end: end, request: req}
	gone := func(bool) {}
	err := s.sockets.WatchIdentities(ctx, func(u *identity.Update) error {
		svid, err := svidOf(u, req.SpiffeId)
		if err != nil {
			return err
		}
		s.sockets.Memo(ctx).Store(watched{svid, svid.NotAfter, &w.shouldRun})
		if w.svid.Swap(svid) == nil {
			if !req.OnlyRevoked { // a proxy that only makes calls is not what the callers of its ID are looking for
				gone = s.source.ProxyRuns(req.SpiffeId)
			}
			go func() { end(w.run(ctx)) }()
		} else {
			w.renewed.Notify()
		}
		return nil
	})

	// A proxy that has lost its identity has not crashed.
	isUnresponsive := stream.Context().Err() != nil || errors.Is(context.Cause(ctx), errNotRead)
	gone(isUnresponsive && w.shouldRun.Load())

	if svid := w.svid.Load(); svid != nil {
		s.sockets.Memo(ctx).Store(watched{svid, time.Now().Add(reportGrace), &w.shouldRun})
	}
	if ctx.Err() != nil && stream.Context().Err() == nil {
		return context.Cause(ctx)
	}
	return err
}

// watcher sends the sets of one stream. Changes merge while it waits for the caller to read.
type watcher struct {
	*service
	request *meshv1.WatchRulesRequest
	stream  grpc.ServerStreamingServer[meshv1.RuleSet]
	svid    atomic.Pointer[identity.X509SVID]
	renewed retry.Signal
	end     context.CancelCauseFunc

	shouldRun atomic.Bool // as the proxy's latest report said; see callmeta.SayShouldRun

	// What was sent last. Owned by run.
	held    *delta.Held
	sender  delta.Sender
	revoked *api.Revoked
	digest  []byte
	header  *meshv1.RuleSet
}

func (w *watcher) run(ctx context.Context) error {
	defer w.source.CountProxy(w.request.SpiffeId, w.request.TakesRevocations)()
	defer w.source.CountAlgorithms(w.request.SpiffeId, w.request.Algorithms)()
	for ctx.Err() == nil {
		// A proxy dials once it has the revoked authorities, and rules let callers in. Hence this order.
		var revoked *api.Revoked
		var revokedChanged, rulesChanged <-chan struct{}
		known, revocationsChanged, err := w.sendRevocations(ctx)
		if err == nil && known {
			revoked, revokedChanged = w.source.Revoked()
			err = w.sendRevoked(ctx, revoked)
		}
		if err == nil && revoked != nil && !w.request.OnlyRevoked {
			rulesChanged, err = w.sendRules(ctx)
		}
		if err != nil {
			return err
		}
		select {
		case <-revocationsChanged:
		case <-revokedChanged:
		case <-rulesChanged:
		case <-w.renewed:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// sendRevocations reports whether the proxy now has those that it needs.
func (w *watcher) sendRevocations(ctx context.Context) (known bool, changed <-chan struct{}, _ error) {
	if !w.request.TakesRevocations {
		return true, nil, nil
	}
	held, changed := w.source.Revocations()
	if held == nil || held == w.held {
		return held != nil, changed, nil
	}
	anew := w.held != nil && w.held.History != held.History
	if w.held = held; anew {
		w.sender = delta.Sender{}
	}
	defer time.AfterFunc(sendTime, func() { w.end(errNotRead) }).Stop()
	return true, changed, w.sender.Send(held.Set, held.Time, func(part *meshv1.Revocations) error {
		part.Anew = anew
		if err := w.sockets.BeforeSend(ctx, proto.Size(part)); err != nil {
			return err
		}
		return w.stream.Send(&meshv1.RuleSet{Revocations: part})
	})
}

func (w *watcher) sendRevoked(ctx context.Context, list *api.Revoked) error {
	if list == nil || list == w.revoked {
		return nil
	}
	w.revoked = list
	defer time.AfterFunc(sendTime, func() { w.end(errNotRead) }).Stop()
	m := &meshv1.RuleSet{Revoked: &meshv1.Revoked{Ids: list.IDs, BundleSequence: list.Sequence}}
	if err := w.sockets.BeforeSend(ctx, proto.Size(m)); err != nil {
		return err
	}
	return w.stream.Send(m)
}

func (w *watcher) sendRules(ctx context.Context) (changed <-chan struct{}, err error) {
	svid := w.svid.Load()
	set, changed, err := w.source.Rules(svid)
	if err == nil && set != nil {
		err = w.send(ctx, svid, set)
	}
	return changed, err
}

func (w *watcher) send(ctx context.Context, svid *identity.X509SVID, set *api.Rules) error {
	// The set may be confirmed for the SVID of another workload with this identity.
	until := slices.MinFunc([]time.Time{set.ValidUntil, svid.NotAfter}, time.Time.Compare)
	header := &meshv1.RuleSet{
		SpiffeId: svid.ID.String(), Revision: set.Revision, BundleSequence: set.Sequence,
		ValidUntil: api.TimeToWire(until),
	}
	parts, unchanged := set.Parts, w.header != nil && bytes.Equal(w.digest, set.Digest)
	if unchanged && proto.Equal(header, w.header) {
		return nil
	}
	if unchanged || len(parts) == 0 {
		parts = [][]byte{nil}
	}
	defer time.AfterFunc(sendTime, func() { w.end(errNotRead) }).Stop()
	for i, part := range parts {
		m := proto.CloneOf(header)
		m.More, m.Unchanged = i < len(parts)-1, unchanged
		m.ProtoReflect().SetUnknown(part) // the rules as the member encoded them
		if err := w.sockets.BeforeSend(ctx, len(part)); err != nil {
			return err
		}
		if err := w.stream.Send(m); err != nil {
			return err
		}
	}
	w.digest, w.header = set.Digest, header
	return nil
}

// Report checks the whole request before it takes any of it.
func (s *service) Report(ctx context.Context, req *meshv1.ReportRequest) (*meshv1.ReportResponse, error) {
	if req.Reporter == "" || len(req.Reporter) > maxReporter || req.Sequence == 0 {
		return nil, fmt.Errorf("%w: the proxy sent a malformed traffic report. It must have a reporter name of 1 to "+
			"%d bytes, and a sequence number of at least 1",
			identity.ErrInvalid, maxReporter)
	}
	if last, ok := s.sockets.Memo(ctx).Load().(watched); ok {
		last.shouldRun.Store(callmeta.SaysShouldRun(ctx))
	}

	u, err := s.reportingAs(ctx)
	if err != nil {
		return nil, err
	}
	now, traffic := time.Now(), map[*identity.X509SVID][]identity.Traffic{}
	for _, w := range req.Traffic {
		t, err := identity.NormalizeTraffic(api.TrafficFromWire(w), now)
		if err != nil {
			return nil, err
		}
		svid, err := svidOf(u, t.To)
		if err != nil {
			return nil, err
		}
		traffic[svid] = append(traffic[svid], t)
	}
	for i := range u.SVIDs {
		svid := &u.SVIDs[i]
		if best, _ := svidOf(u, svid.ID.String()); best != svid || traffic[svid] == nil && !req.Last {
			continue
		}
		if err := s.source.Report(svid, req.Reporter, req.Sequence, traffic[svid], req.Last); err != nil {
			return nil, err
		}
	}
	return &meshv1.ReportResponse{}, nil
}
