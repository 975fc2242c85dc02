package membership

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

const fetchTime = 10 * time.Second

// Sealing gives access to this member's data keys. Seal and Keyring are always required. Without Keys, the data keys
// never change. With Keys, only Trouble is optional.
type Sealing struct {
	// Seal seals a value that is about to be replicated.
	Seal func(plaintext, ad []byte) ([]byte, error)
	// Keyring returns a plaintext copy of the keyring, for other members only. The caller clears it after sending it.
	Keyring func() ([]byte, error)
	Keys    SealKeys
	// Active is the data key that this member seals with; TermOf is the one that a ciphertext is sealed under.
	Active func() uint32
	TermOf func(ciphertext []byte) (uint32, bool)
	// Open decrypts a value for resealing. The caller clears the plaintext.
	Open func(ciphertext, ad []byte) ([]byte, error)
	// Retain drops this member's data keys, except those that keep selects and those that seal a value on its disk.
	Retain func(ctx context.Context, keep func(number uint32) bool) error
	// Rewrap wraps this member's keyring anew, under its present seal key.
	Rewrap func(ctx context.Context) error
	// Fetch gets another member's plaintext keyring by Member.Keyring.
	Fetch func(ctx context.Context, m identity.Member) ([]byte, error)
	// Trouble lists current or coming problems that would keep this member from restarting; nil: unknown.
	Trouble func() []string
}

// SealTroubles says what would keep this member from starting again.
func (s *Service) SealTroubles() []string {
	if s.cfg.Sealing.Trouble == nil {
		return nil
	}
	return s.cfg.Sealing.Trouble()
}

// SealKeys are this member's data keys. A change must be on its disk when the method returns.
type SealKeys interface {
	KeyID(number uint32) ([]byte, bool)
	// Generate adds a random key that seals nothing yet.
	Generate(ctx context.Context) (number uint32, keyID []byte, err error)
	// Take copies the key with this number and ID from another member's plaintext keyring, if it is there, and replaces
	// any local key with that number. It must not modify plain.
	Take(ctx context.Context, plain []byte, number uint32, keyID []byte) (taken bool, err error)
	// Forget drops a key that this member made and the cluster refused. It must keep a different key with the same
	// number.
	Forget(ctx context.Context, number uint32, keyID []byte) error
	// Activate selects the key that seals. The selection need not be durable.
	Activate(number uint32) error
}

func (c *Sealing) enabled() bool { return c.Keys != nil }

func (c *Sealing) validate() error {
	if !c.enabled() ||
		c.Active != nil && c.TermOf != nil && c.Open != nil && c.Retain != nil && c.Rewrap != nil && c.Fetch != nil {
		return nil
	}
	return fmt.Errorf("%w: the Sealing configuration is incomplete", identity.ErrInvalid)
}

// sealSignals wakes the two data key loops.
type sealSignals struct {
	member, leader retry.Signal // for Run and LeadSeal
}

func newSealSignals() sealSignals {
	return sealSignals{retry.NewSignal(), retry.NewSignal()}
}

func (t sealSignals) wake() {
	t.member.Notify()
	t.leader.Notify()
}

// concernsSeal reports whether a change may give the data key loops work.
func concernsSeal(c identity.Change) bool {
	return c.Reset || c.Seal || c.Members || c.Level || c.Bundle
}

// Keyring returns all of this member's data keys to another member, which needs them during a rotation or after missing
// one. A member's SVID is not enough: the caller must be on the current member list. The interceptor has
// confirmed that with the leader. The handler looks again, so that a wrong row for this call cannot leak the keys.
func (s *Service) Keyring(ctx context.Context, _ *memberv1.KeyringRequest) (*memberv1.KeyringResponse, error) {
	name, err := s.cfg.Access.ListedMember(rpc.CallOf(ctx).Caller)
	if err != nil {
		return nil, err
	}
	if err := s.cfg.RPC.Record(ctx,
		audit.Event{Action: audit.GiveKeyring, Outcome: audit.OK, Subjects: []string{name}}); err != nil {
		return nil, err
	}
	plain, err := s.cfg.Sealing.Keyring()
	if err != nil {
		return nil, fmt.Errorf("reading the keyring: %w", err)
	}
	rpc.WipeAfter(ctx, plain)
	s.cfg.Log.Info("sent the data keys to a member", "member", name)
	return &memberv1.KeyringResponse{Keyring: plain}, nil
}

// Run keeps this member's data keys in line with the replicated state until ctx ends.
func (s *Service) Run(ctx context.Context) error {
	if !s.cfg.Sealing.enabled() {
		return nil
	}
	// A retired key may be lost for good, so the others are asked for it less often.
	slow := retry.Backoff{Min: 2 * peers.RetryFirst, Max: peers.IdleInterval}
	task.Task{
		Name: "synchronize the data keys",
		Log:  s.cfg.Log, Message: "this member's data keys differ from the cluster's; trying again to fetch them",
		Backoff: retry.Backoff{Min: 2 * peers.RetryFirst, Max: peers.RetryMost}, Wake: s.seal.member,
	}.Every(ctx, task.OnWake, func(ctx context.Context) error {
		urgent, err := s.syncTerms(ctx)
		if err != nil && !urgent {
			return task.RetryAfter(slow.Next(), err)
		}
		slow.Reset()
		if slices.ContainsFunc(s.cfg.State.SealTerms(), s.reportedMissing) {
			return task.Reported("seal", err)
		}
		return err
	})
	return nil
}

// reportedMissing reports whether ExamineSeal finds that this member lacks the key.
func (s *Service) reportedMissing(t identity.SealTerm) bool {
	if t.State == identity.SealPending {
		return !slices.Contains(t.Holders, s.cfg.MemberID) && s.cfg.Now().Sub(t.CreatedAt) > pendingTooLong
	}
	return t.State == identity.SealActive && !s.holdsTerm(&t)
}

// syncTerms fetches missing keys, activates the active one, and acknowledges a pending one once it is on disk. A crash
// leaves a spare key, or one to fetch after the restart. urgent says that the error concerns more than retired keys.
func (s *Service) syncTerms(ctx context.Context) (urgent bool, err error) {
	c := &s.cfg.Sealing
	var errs []error
	for _, t := range s.cfg.State.SealTerms() {
		if !s.holdsTerm(&t) {
			if err := s.fetchTerm(ctx, t); errors.Is(err, errTermChanged) {
				continue // the change wakes this loop again
			} else if err != nil {
				urgent = urgent || t.State != identity.SealRetired
				errs = append(errs, err)
				continue
			}
		}
		switch t.State {
		case identity.SealActive:
			if err := c.Keys.Activate(t.Number); err != nil {
				urgent = true
				errs = append(errs, err)
			}
		case identity.SealPending:
			// At its first start, a member may see the key before it is on the member list, and the store would reject
			// its acknowledgement. The change to the list wakes this loop again.
			isSelf := func(m identity.Member) bool { return m.ID == s.cfg.MemberID }
			if slices.Contains(t.Holders, s.cfg.MemberID) || !slices.ContainsFunc(s.cfg.State.Members(), isSelf) {
				continue
			}
			if err := s.cfg.State.AckSealTerm(ctx, t.Number, s.cfg.MemberID); err != nil {
				urgent = true
				errs = append(errs, fmt.Errorf("acknowledging data key %d: %w", t.Number, err))
			}
		}
	}
	if len(errs) == 0 {
		errs = append(errs, s.retainTerms(ctx))
	}
	return urgent, errors.Join(errs...)
}

// errTermChanged means that this member's state was stale.
var errTermChanged = errors.New("the data encryption key was replaced or dropped while this member was fetching it. " +
	"No action is needed")

// holdsTerm reports whether this member has the key with the term's number and ID.
func (s *Service) holdsTerm(t *identity.SealTerm) bool {
	id, ok := s.cfg.Sealing.Keys.KeyID(t.Number)
	return ok && subtle.ConstantTimeCompare(id, t.KeyID) == 1
}

// fetchTerm asks the other members for a key, starting with those that acknowledged it.
func (s *Service) fetchTerm(ctx context.Context, t identity.SealTerm) error {
	c := &s.cfg.Sealing
	if _, other := c.Keys.KeyID(t.Number); other || t.State != identity.SealPending {
		// Either the local key with this number was never accepted by the cluster, or this member's state is stale and
		// the key may have been dropped. The number of a once active key is never reused, so the current state decides.
		if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
			return fmt.Errorf("data encryption key %d (%s) is missing or different on this member, and checking with "+
				"the leader failed: %w",
				t.Number, t.State, err)
		}
		if !slices.ContainsFunc(s.cfg.State.SealTerms(), func(n identity.SealTerm) bool {
			return n.Number == t.Number && subtle.ConstantTimeCompare(n.KeyID, t.KeyID) == 1
		}) {
			return errTermChanged
		}
	}
	members := slices.DeleteFunc(s.cfg.State.Members(), func(m identity.Member) bool { return m.ID == s.cfg.MemberID })
	slices.SortStableFunc(members, func(a, b identity.Member) int {
		return holderRank(&t, a) - holderRank(&t, b)
	})
	var errs []error
	for _, m := range members {
		taken, err := s.fetchTermFrom(ctx, m, &t)
		if taken {
			s.cfg.Log.Info("data key fetched", "term", t.Number, "from", m.ID)
			return nil
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("from %s: %w", m.ID, err))
		}
	}
	return fmt.Errorf("%w: this member does not have data encryption key %d (%s), and could not fetch it from any "+
		"other member: %w",
		identity.ErrUnavailable, t.Number, t.State, errors.Join(errs...))
}

func holderRank(t *identity.SealTerm, m identity.Member) int {
	if slices.Contains(t.Holders, m.ID) {
		return 0
	}
	return 1
}

func (s *Service) fetchTermFrom(ctx context.Context, m identity.Member, t *identity.SealTerm) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTime)
	defer cancel()
	plain, err := s.cfg.Sealing.Fetch(ctx, m)
	if err != nil {
		return false, err
	}
	defer clear(plain)
	return s.cfg.Sealing.Keys.Take(ctx, plain, t.Number, t.KeyID)
}
