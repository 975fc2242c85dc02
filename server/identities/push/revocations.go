package push

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/delta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
)

type idReader interface {
	ExpectedIDs(sel []identity.Selector) (ids []string, until time.Time, decided bool)
}

// revocations is the service's part in passing on revocations.
type revocations struct {
	state state.Reader
	ids   idReader
	acked retry.Broadcast
	begun sync.Once // with the first stream: no change announces the blocks that this member has started with
	// blocks counts those whose end is awaited.
	blocks atomic.Int64
	// newBlock says that hub.blocked may lack the workloads of a block.
	newBlock atomic.Bool

	mu   sync.Mutex      // taken before hub.mu
	seen *revocation.Set // as of the last followRevocations
}

func (r *revocations) current() *revocation.Set {
	return r.state.Revocations()
}

// gives reports whether a workload with these selectors gets the ID.
func (r *revocations) gives(sel []identity.Selector, id string) bool {
	ids, _, _ := r.ids.ExpectedIDs(sel)
	return slices.Contains(ids, id)
}

// followRevocations acts on the records that have changed since its last call.
func (s *Service) followRevocations() {
	s.revocations.mu.Lock()
	defer s.revocations.mu.Unlock()
	set := s.revocations.current()
	if set == s.revocations.seen {
		return
	}
	news := set.Since(s.revocations.seen)
	s.revocations.seen = set
	if slices.ContainsFunc(news, mayCoverAgent) {
		s.EndRefusedSessions()
	}
	s.hub.mu.Lock()
	for sess := range s.hub.sessions {
		sess.post(func(m *mail) { m.revocations = true })
	}
	s.hub.mu.Unlock()
	s.awaitBlocks(news)
	if slices.ContainsFunc(news, s.endsBlock) {
		s.hub.recheckAll()
	}
}

func basisOf(r *revocation.Record) (b identity.Basis) {
	if r.Serial[0] != 0 { // see identity.BasisOfSerial
		copy(b[:], r.Serial[:])
	}
	return b
}

// mayCoverAgent reports whether the record may cover an agent's own SVID.
func mayCoverAgent(r *revocation.Record) bool {
	if id, err := spiffeid.FromString(r.ID); err == nil && r.Serial.IsZero() {
		return identity.RoleOf(id) == identity.RoleAgent
	}
	return basisOf(r) == identity.Basis{}
}

// endsBlock reports whether the change of the record may have ended a block.
func (s *Service) endsBlock(r *revocation.Record) bool {
	spared := r.Upstream != nil && r.Upstream.Spares != 0
	return !r.BlockUntil.IsZero() && (r.Deleted || spared || !s.cfg.Now().Before(r.BlockUntil))
}

// awaitBlocks tells the workloads that get an identity back when its block ends.
func (s *Service) awaitBlocks(records []*revocation.Record) {
	for _, r := range records {
		if !r.Deleted && s.cfg.Now().Before(r.BlockUntil) {
			s.revocations.blocks.Add(1)
			s.revocations.newBlock.Store(true)
			s.recheckAt(r.BlockUntil)
		}
	}
}

// followIntentions tells the workloads whose default ID is blocked, because intentions decide whether they keep their
// other IDs.
func (s *Service) followIntentions(changes []identity.Change) {
	ofIntention := func(c identity.Change) bool { return c.OldIntention != nil || c.NewIntention != nil }
	if s.revocations.blocks.Load() == 0 || !slices.ContainsFunc(changes, ofIntention) {
		return
	}
	if s.revocations.newBlock.Swap(false) {
		s.hub.recheckAll()
		return
	}
	s.hub.mu.Lock()
	blocked := slices.Collect(s.hub.blocked.all())
	s.hub.mu.Unlock()
	s.hub.recheck(blocked)
}

func (s *Service) hasBlockedID(sel []identity.Selector) bool {
	if s.revocations.blocks.Load() == 0 {
		return false
	}
	ids, _, _ := s.revocations.ids.ExpectedIDs(sel)
	return slices.ContainsFunc(ids, func(text string) bool {
		id, err := spiffeid.FromString(text)
		return err == nil && s.revocations.current().Blocks(id, s.cfg.Now()) != nil
	})
}

func (s *Service) recheckAt(end time.Time) {
	time.AfterFunc(end.Sub(s.cfg.Now()), func() {
		if s.cfg.Now().Before(end) { // the clock was set back
			s.recheckAt(end)
		} else {
			s.revocations.blocks.Add(-1)
			s.hub.recheckAll()
		}
	})
}

func (h *hub) recheckAll() {
	var all []*watch
	h.mu.Lock()
	for s := range h.sessions {
		for _, w := range s.watches {
			all = append(all, w)
		}
	}
	h.mu.Unlock()
	h.recheck(all)
}

// sendRevocations sends what the agent lacks. revision was read before the set.
func (s *Service) sendRevocations(stream *channel, sess *Session, revision uint64) error {
	return sess.revocations.Send(s.revocations.current(), s.cfg.Now(), func(part *meshv1.Revocations) error {
		return stream.Send(&nodev1.SyncResponse{
			Revision: revision, Message: &nodev1.SyncResponse_Revocations{Revocations: part},
		})
	})
}

// handleRevocationsAck does not believe a revision that this member has not reached, which would cover future changes.
func (s *Service) handleRevocationsAck(sess *Session, m *nodev1.RevocationsAck) error {
	unfit := func(id string) bool {
		_, err := spiffeid.FromString(id)
		return err != nil || len(id) > maxIDBytes
	}
	if len(m.GetOldProxies()) > delta.MaxOldProxies || slices.ContainsFunc(m.GetOldProxies(), unfit) {
		return fmt.Errorf("%w: the agent sent a malformed list of proxies (expected at most %d valid SPIFFE IDs). "+
			"This is probably a bug in the agent",
			identity.ErrInvalid, delta.MaxOldProxies)
	}

	revision := min(m.GetRevision(), s.cfg.State.Revision())
	proxyLacks := map[identity.Algorithm]string{}
	for _, alg := range identity.AuthorityAlgorithms() {
		if id := m.GetProxyLacks()[string(alg)]; id != "" {
			proxyLacks[alg] = rpc.ShortText(id)
		}
	}
	sess.mu.Lock()
	sess.enforced = enforced{
		revision: revision, proxies: m.GetProxies(), oldProxies: m.GetOldProxies(), proxyLacks: proxyLacks,
	}
	sess.mu.Unlock()
	s.revocations.acked.Notify()
	return nil
}

// enforced is an agent's last RevocationsAck.
type enforced struct {
	revision   uint64
	proxies    uint32
	oldProxies []string
	proxyLacks map[identity.Algorithm]string
}

func (s *Session) enforcement(revision uint64) livesvids.Enforcement {
	s.mu.Lock()
	defer s.mu.Unlock()
	return livesvids.Enforcement{
		Agent: s.agentID, Has: s.enforced.revision >= revision,
		Proxies: s.enforced.proxies, OldProxies: s.enforced.oldProxies,
	}
}

// Enforcement describes the newest stream of each connected agent and sidecar, sorted. It waits until they have
// acknowledged the revocation with this revision, or until ctx ends.
func (s *Service) Enforcement(ctx context.Context, revision uint64) (out []livesvids.Enforcement) {
	s.hub.mu.Lock()
	sessions := make([]*Session, 0, len(s.hub.byAgent))
	for _, all := range s.hub.byAgent {
		sessions = append(sessions, all[len(all)-1])
	}
	s.hub.mu.Unlock()
	for _, sess := range sessions {
		if e, connected := s.awaitEnforcement(ctx, sess, revision); connected {
			out = append(out, e)
		}
	}
	slices.SortFunc(out, func(a, b livesvids.Enforcement) int { return cmp.Compare(a.Agent, b.Agent) })
	return out
}

func (s *Service) awaitEnforcement(ctx context.Context, sess *Session,
	revision uint64) (_ livesvids.Enforcement, connected bool) {
	for {
		acked := s.revocations.acked.Changed()
		e := sess.enforcement(revision)
		if e.Has || ctx.Err() != nil {
			return e, true
		}
		select {
		case <-acked:
		case <-ctx.Done():
		case <-sess.done:
			return e, false
		}
	}
}
