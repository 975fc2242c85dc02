// Package intentions serves the intentions to admins: it stores them, explains their decisions, and collects from all
// members which agents have them and what traffic was seen. Package rpc has authorized each call before its handler
// runs. Package push delivers the rules.
package intentions

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	defaultPage = 500
	maxPage     = 1000
	// maxNamed is how many agents a status names.
	maxNamed = 5
	// messageBytes is the size at which a page or a part of a stream is full, well below gRPC's limit of 4 MiB.
	messageBytes = 1 << 20
)

// Config is what a Service needs. All of it is required.
type Config struct {
	peers.Self
	State   State
	Cluster peers.Asked
	Planner *effects.Planner
	Writes  *write.Path
	Logs    *logsearch.Logs
	// Delivery lists this member's agents that serve a proxy under the pattern.
	Delivery func(to identity.Pattern, revision uint64) []livesvids.Delivery
	// Enforcement and ActiveAgents are those of push.Service and access.Service. Only revocations need them.
	Enforcement  func(ctx context.Context, revision uint64) []livesvids.Enforcement
	ActiveAgents func() []identity.Agent
	// QueryAudit is Query of this member's audit.Log.
	QueryAudit func(ctx context.Context, q audit.Query, f func(line []byte) error) error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	write.RuleStore
}

// Service serves the Intentions API for admins and the Rules API for members.
type Service struct {
	cfg         Config
	scans       chan struct{} // one element for each reading of the audit log
	collections chan struct{} // one element for each ListTraffic
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{
		cfg: cfg, scans: make(chan struct{}, maxScans), collections: make(chan struct{}, maxCollections),
	}
}

// CreateIntention stores a new rule, and generates its ID unless the caller chose one.
func (s *Service) CreateIntention(ctx context.Context,
	req *adminv1.PutIntentionRequest) (*adminv1.PutIntentionResponse, error) {
	res, err := s.put(ctx, "intention created", nil, req.Intention)
	if err != nil {
		return nil, fmt.Errorf("creating the intention: %w", err)
	}
	return res, nil
}

// UpdateIntention replaces a rule.
func (s *Service) UpdateIntention(ctx context.Context,
	req *adminv1.PutIntentionRequest) (res *adminv1.PutIntentionResponse, _ error) {
	old, err := s.find(ctx, req.Intention.GetId())
	if err == nil {
		res, err = s.put(ctx, "intention updated", old, req.Intention)
	}
	if err != nil {
		return nil, fmt.Errorf("updating the intention: %w", err)
	}
	return res, nil
}

// find returns the rule that a call changes.
func (s *Service) find(ctx context.Context, id string) (*identity.Intention, error) {
	if id == "" {
		return nil, fmt.Errorf("%w: the intention ID is required", identity.ErrInvalid)
	}
	old, err := write.Find(ctx, s.cfg.Writes, id, s.cfg.State.Intention)
	if old == nil {
		return nil, cmp.Or(err, notFound(id))
	}
	return old, nil
}

func notFound(id string) error {
	return fmt.Errorf("%w: intention %.80q. To list the intentions, run: `countersign intention list`",
		identity.ErrNotFound, id)
}

func (s *Service) kind() *write.Kind[identity.Intention] {
	return write.Intentions(s.cfg.State, s.cfg.Now())
}

// replacement returns the normalized rule that takes the place of old, which may be nil.
func (s *Service) replacement(old *identity.Intention, in *meshv1.Intention) (*identity.Intention, error) {
	r := api.IntentionFromWire(in)
	if old != nil {
		r.ManagedBy = cmp.Or(r.ManagedBy, old.ManagedBy) // omitting the manager does not remove it
	}
	r, err := identity.NormalizeIntention(s.cfg.TrustDomain, r)
	r.Revision = in.GetRevision()
	return &r, err
}

func (s *Service) put(ctx context.Context, message string, old *identity.Intention,
	in *meshv1.Intention) (*adminv1.PutIntentionResponse, error) {
	r, err := s.replacement(old, in)
	if err != nil {
		return nil, err
	}
	r.ID = cmp.Or(r.ID, rand.Text())
	kept, warnings, err := write.Commit(ctx, s.cfg.Writes, s.kind(), old, r)
	if err != nil {
		return nil, err
	}
	s.recordChange(ctx, message, &kept)
	return &adminv1.PutIntentionResponse{Intention: api.IntentionToWire(&kept), Warnings: warnings}, nil
}

// PreviewIntention checks a new rule, or the replacement of the one with its ID.
func (s *Service) PreviewIntention(ctx context.Context,
	req *adminv1.PutIntentionRequest) (*adminv1.PutIntentionResponse, error) {
	old, _ := s.cfg.State.Intention(req.Intention.GetId())
	r, err := s.replacement(old, req.Intention)
	if err != nil {
		return nil, err
	}
	r.CreatedAt = time.Time{}
	report, _, err := write.Try(ctx, func(ctx context.Context, in *meshv1.Intention) (any, error) {
		return s.put(ctx, "", old, in)
	}, api.IntentionToWire(r))
	if err != nil {
		return nil, err
	}
	r.Revision = 0
	return &adminv1.PutIntentionResponse{Intention: api.IntentionToWire(r), Warnings: report.Texts()}, nil
}

func (s *Service) recordChange(ctx context.Context, message string, r *identity.Intention) {
	for _, subject := range []string{r.ID, string(r.From), string(r.To)} {
		rpc.About(ctx, subject)
	}
	s.cfg.Log.Info(message, "intention", r.ID, "action", r.Action, "from", r.From, "to", r.To)
}

// DeleteIntention deletes a rule and returns it. The audit record says what the rule was.
func (s *Service) DeleteIntention(ctx context.Context, req *adminv1.IntentionRequest) (*meshv1.Intention, error) {
	var r identity.Intention
	old, err := s.find(ctx, req.Id)
	if err == nil {
		r, _, err = write.Commit(ctx, s.cfg.Writes, s.kind(), old, nil)
	}
	if err != nil {
		return nil, fmt.Errorf("deleting the intention: %w", err)
	}
	s.recordChange(ctx, "intention deleted", &r)
	out := api.IntentionToWire(&r)
	rpc.About(ctx, "", rpc.IntentionDetails(out)...)
	return out, nil
}

// GetIntention returns one rule.
func (s *Service) GetIntention(_ context.Context, req *adminv1.IntentionRequest) (*meshv1.Intention, error) {
	r, ok := s.cfg.State.Intention(req.Id)
	if !ok {
		return nil, notFound(req.Id)
	}
	return api.IntentionToWire(r), nil
}

// ListIntentions lists rules by ID. A page of large rules is shorter than asked for.
func (s *Service) ListIntentions(ctx context.Context,
	req *adminv1.ListIntentionsRequest) (*adminv1.ListIntentionsResponse, error) {
	names, err := parseFilter(req.From, req.To)
	if err != nil {
		return nil, err
	}
	if req.PageSize < 0 || req.PageSize > maxPage {
		return nil, fmt.Errorf("%w: page size %d must be between 0 and %d", identity.ErrInvalid, req.PageSize, maxPage)
	}
	resp, limit, size := &adminv1.ListIntentionsResponse{}, cmp.Or(int(req.PageSize), defaultPage), 0
	for after := req.PageToken; ctx.Err() == nil; {
		page, next := s.cfg.State.Intentions(after, maxPage)
		for _, r := range page {
			if !intention.Overlap(names.from, r.From) || !intention.Overlap(names.to, r.To) ||
				!strings.HasPrefix(r.ManagedBy, req.ManagedBy) {
				continue
			}
			if n := len(resp.Intentions); n == limit || size >= messageBytes {
				resp.NextPageToken = resp.Intentions[n-1].Id
				return resp, nil
			}
			w := api.IntentionToWire(r)
			resp.Intentions, size = append(resp.Intentions, w), size+proto.Size(w)
		}
		if after = next; after == "" {
			return resp, nil
		}
	}
	return nil, ctx.Err()
}

// filter selects rules or traffic by their names.
type filter struct{ from, to identity.Pattern }

func parseFilter(from, to string) (f filter, err error) {
	parse := func(field, text string) identity.Pattern {
		if text == "" {
			return "*"
		}
		p, fault := identity.ParsePattern(text)
		if fault != nil {
			err = errors.Join(err, fmt.Errorf("%w: %s: %w", identity.ErrInvalid, field, fault))
		}
		return p
	}
	f = filter{parse("from", from), parse("to", to)}
	return f, err
}

// Examine reports the rules that do not do what they seem to, and warns before the store refuses new rules.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	s.cfg.Planner.ExamineRules(ctx, x)
	if count, share := s.cfg.State.IntentionUsage(); share >= 0.9 {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Cluster(),
			Problem: fmt.Sprintf("%d intentions use %.0f%% of the limit. At 100%%, only deny intentions from "+
				"operators can be added", count, 100*share),
			Remedy: "delete unused intentions, or replace several with one that matches a prefix. " +
				"To list them, run: `countersign intention list`",
		})
	}
}
