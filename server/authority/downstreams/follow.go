package downstreams

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api/delta"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	retryFirst = 100 * time.Millisecond
	// retryAway is the longest pause while the upstream is away, and retryRefused while it refuses the call.
	retryAway, retryRefused = time.Second, 30 * time.Second
	// adoptBatch is how many records are recorded and stored at a time.
	adoptBatch = 256
)

// RunLeader adopts the upstream's revocations until ctx ends. Each stream begins with all of them, so nothing is lost
// by a crash, a restore or an absence.
func (s *Service) RunLeader(ctx context.Context) {
	if s.awaitName(ctx) != nil {
		return
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { s.spareAdmins(ctx) })
	if s.cfg.Connect == nil {
		return
	}
	away := retry.Backoff{Min: retryFirst, Max: retryAway}
	task.Task{
		Name: "follow the upstream cluster's revocations", ReportedBy: "revocations",
		Log: s.cfg.Log, Message: "cannot follow the upstream cluster's revocations: trying again",
		Backoff: retry.Backoff{Min: retryFirst, Max: retryRefused},
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		for {
			err := s.cfg.Connect(ctx, func(conn grpc.ClientConnInterface) error {
				synced, err := s.follow(ctx, conn, healthy)
				if synced { // the stream has ended with its SVID or its member
					return nil
				}
				return err
			})
			if errors.Is(err, identity.ErrUnavailable) {
				return task.RetryAfter(away.Next(), err)
			}
			if err != nil || !retry.Sleep(ctx, retryFirst) {
				return err
			}
			away.Reset()
		}
	})
}

// follow serves one stream, and reports whether it has adopted a whole set. It calls adopted after each set.
func (s *Service) follow(ctx context.Context, conn grpc.ClientConnInterface, adopted func()) (synced bool, _ error) {
	var answering sync.WaitGroup
	defer answering.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := downstreamv1.NewRevocationsClient(conn).Follow(ctx)
	if err != nil {
		return false, err
	}
	questions := make(chan uint64, 1)
	defer close(questions)
	answering.Go(func() { // an answer waits for agents, and must not delay the next revocation
		for question := range questions {
			_ = stream.Send(s.enforcement(ctx, question)) // Recv returns the reason of a failure
		}
	})
	defer s.stopFollowing()
	var receiver delta.Receiver
	for {
		m, err := stream.Recv()
		if err != nil {
			return synced, err
		}
		if m.Question != 0 {
			select { // only the latest needs an answer
			case <-questions:
			default:
			}
			questions <- m.Question
		}
		if m.Revocations == nil {
			continue
		}
		d, err := receiver.Add(m.Revocations, s.cfg.Now())
		if d != nil {
			synced, err = true, s.adopt(ctx, revocation.Cluster(m.Cluster), d.Apply(nil))
		}
		if err != nil {
			return false, fmt.Errorf("applying the upstream cluster's revocations: %w", err)
		}
		s.following.Store(synced)
		if d != nil {
			adopted()
		}
	}
}

// adopt stores those of the upstream's records that are news.
func (s *Service) adopt(ctx context.Context, upstream revocation.Cluster, theirs *revocation.Set) error {
	var news []revocation.Record
	have := s.cfg.State.Revocations()
	for their := range theirs.All() {
		if r, ok := revocation.Adopt(s.cfg.TrustDomain, upstream, their); ok && have.LacksAdopted(&r) {
			r.CreatedAt, r.Upstream.Spares = s.cfg.Now().UTC().Truncate(time.Second), s.spares(&r)
			news = append(news, r)
		}
	}
	err := s.store(ctx, news)
	if slices.ContainsFunc(news, func(r revocation.Record) bool { return r.Upstream.Spares != s.spares(&r) }) {
		s.review.Notify() // an entry has changed meanwhile
	}
	return err
}

func (s *Service) store(ctx context.Context, records []revocation.Record) error {
	for batch := range slices.Chunk(records, adoptBatch) {
		var events []audit.Event
		for _, r := range batch {
			events = append(events, audit.Event{
				Action: "upstream.revocation", Outcome: audit.Attempted, Who: audit.Who{Kind: "self"},
				Subjects: []string{r.Subject().Key()},
				Details: audit.Details{
					{Key: "deleted", Value: strconv.FormatBool(r.Deleted)},
					{Key: "spares_admin", Value: strconv.FormatBool(r.Upstream.Spares != 0)},
				},
			})
		}
		if err := s.cfg.Record(ctx, events...); err != nil {
			return fmt.Errorf("writing the revocations to the audit log: %w", err)
		}
		if err := s.cfg.State.AdoptRevocations(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

// spares returns what an adopted record's Upstream.Spares must be.
func (s *Service) spares(r *revocation.Record) revocation.Cluster {
	id, err := spiffeid.FromString(r.Subject().ID)
	if err != nil || (s.cfg.AdminRoles[id] == "" && len(s.cfg.State.AdminEntries(id.String())) == 0) {
		return 0
	}
	return s.cfg.State.ClusterName()
}

// spareAdmins keeps Upstream.Spares true to the admins, also while the upstream is away.
func (s *Service) spareAdmins(ctx context.Context) {
	task.Task{
		Name: "exempt the admins from the upstream's revocations",
		Log:  s.cfg.Log, Message: "cannot exempt the admins from the upstream's revocations: trying again",
		Backoff: retry.Backoff{Min: retryAway, Max: retryAway}, Wake: s.review,
	}.Every(ctx, task.OnWake, func(ctx context.Context) error {
		var outdated []revocation.Record
		for r := range s.cfg.State.Revocations().All() {
			if r.Upstream != nil && !r.Deleted && r.Upstream.Spares != s.spares(r) {
				next := *r
				next.Upstream = new(*r.Upstream)
				next.Upstream.Spares = s.spares(r)
				outdated = append(outdated, next)
			}
		}
		return s.store(ctx, outdated)
	})
}
