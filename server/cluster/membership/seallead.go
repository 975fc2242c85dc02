package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
)

// orphanAfter is how long a pending key may stay without any acknowledgement before the leader drops it.
const orphanAfter = 10 * time.Second

// LeadSeal completes changes of the data keys while this member leads, whichever member began them. Each step depends
// only on the replicated state and may be repeated, so the leader may crash after any of them.
func (s *Service) LeadSeal(ctx context.Context) {
	if !s.cfg.Sealing.enabled() {
		return
	}
	var orphan orphanWatch
	task.Task{
		Name: "rotate the data key",
		Log:  s.cfg.Log, Message: "a step of the data key's rotation failed; trying again",
		Backoff: retry.Backoff{Min: peers.RetryFirst, Max: peers.RetryMost}, Wake: s.seal.leader,
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		again, err := s.leadSealStep(ctx, &orphan)
		if again {
			return peers.RetryFirst, err
		}
		return peers.IdleInterval, err
	})
}

// orphanWatch records since when this leader has seen a pending key that no member holds.
type orphanWatch struct {
	keyID string
	since time.Time
}

// leadSealStep takes the next step. It reports whether another may become due without a change of the state.
func (s *Service) leadSealStep(ctx context.Context, orphan *orphanWatch) (again bool, err error) {
	terms := s.cfg.State.SealTerms()
	if len(terms) == 0 {
		return true, s.recordFirstTerm(ctx)
	}
	for _, t := range terms {
		if t.State == identity.SealPending {
			return true, s.settleTerm(ctx, t, orphan)
		}
	}
	if _, err = s.reseal(ctx, nil); err == nil {
		err = s.dropOldest(ctx)
	}
	return false, err
}

// recordFirstTerm records the initial key, which every member received on joining or made at bootstrap.
func (s *Service) recordFirstTerm(ctx context.Context) error {
	c := &s.cfg.Sealing
	number := c.Active()
	id, ok := c.Keys.KeyID(number)
	if !ok {
		return fmt.Errorf("%w: data encryption key %d is missing from this member's keyring. To see which members "+
			"have each key, run: `countersign seal status`",
			identity.ErrUnavailable, number)
	}
	if err := s.cfg.State.PutSealTerm(ctx, s.cfg.Now(), number, id); err != nil {
		return fmt.Errorf("recording data key %d: %w", number, err)
	}
	return nil
}

// settleTerm activates a pending key once every member holds it. It drops a key that no member has: its maker crashed
// before sharing it, and it seals nothing.
func (s *Service) settleTerm(ctx context.Context, t identity.SealTerm, orphan *orphanWatch) error {
	if waiting := s.waitingFor(&t); len(waiting) == 0 {
		if err := s.cfg.State.ActivateSealTerm(ctx, t.Number); err != nil {
			return fmt.Errorf("activating data key %d: %w", t.Number, err)
		}
		s.cfg.Log.Info("data key activated", "term", t.Number)
		return nil
	}
	if len(t.Holders) > 0 || s.holdsTerm(&t) {
		*orphan = orphanWatch{}
		return nil
	}
	now := s.cfg.Clock.Steady()
	if orphan.keyID != string(t.KeyID) {
		*orphan = orphanWatch{string(t.KeyID), now}
	}
	if now.Sub(orphan.since) < orphanAfter {
		return nil
	}
	// The key's maker may be alive and slow to acknowledge.
	if err := s.fetchTerm(ctx, t); err == nil || ctx.Err() != nil {
		return err
	}
	if err := s.cfg.State.DropSealTerms(ctx, t.Number); err != nil {
		return fmt.Errorf("cannot clean up the unused data encryption key %d after an interrupted key rotation: %w",
			t.Number, err)
	}
	s.cfg.Log.Warn("a new data key was dropped, because the member that created it was lost before sharing it; run "+
		"countersign seal rotate again",
		"term", t.Number)
	return nil
}

// waitingFor returns the members that have not acknowledged the key, or this member if the list is empty.
func (s *Service) waitingFor(t *identity.SealTerm) []string {
	members := s.cfg.State.Members()
	if len(members) == 0 {
		return []string{s.cfg.MemberID}
	}
	var out []string
	for _, m := range members {
		if !slices.Contains(t.Holders, m.ID) {
			out = append(out, m.ID)
		}
	}
	return out
}

// reseal seals under the active key all values that are under another, and returns their number. It leaves a
// concurrently changed value to the next round.
func (s *Service) reseal(ctx context.Context, progress func(done, total int) error) (int, error) {
	c := &s.cfg.Sealing
	active, ok := s.activeTerm()
	if !ok {
		return 0, nil
	}
	if !s.holdsTerm(&active) {
		return 0, fmt.Errorf("%w: this member has not fetched data encryption key %d from the other members yet",
			identity.ErrUnavailable, active.Number)
	}
	if err := c.Keys.Activate(active.Number); err != nil {
		return 0, err
	}
	var old []identity.SealedValue
	for _, v := range s.cfg.State.SealedValues() {
		if n, ok := c.TermOf(v.Ciphertext); !ok || n != active.Number {
			old = append(old, v)
		}
	}
	secrets, err := s.cfg.State.CountSecrets()
	if err != nil {
		return 0, err
	}
	oldSecrets := secrets.Secrets - secrets.ByTerm[active.Number]
	var errs []error
	done := 0
	report := func(n int) error {
		if done += n; progress == nil {
			return nil
		}
		return progress(done, max(done, len(old)+oldSecrets))
	}
	for _, v := range old {
		if err := s.resealValue(ctx, v); err != nil {
			errs = append(errs, err)
			continue
		}
		if err := report(1); err != nil {
			return done, err
		}
	}
	if oldSecrets > 0 {
		errs = append(errs, s.rewrapSecrets(ctx, active.Number, report))
	}
	if done > 0 {
		s.cfg.Log.Info("re-encrypted values with the active data key", "values", done, "term", active.Number)
	}
	return done, errors.Join(errs...)
}

func (s *Service) resealValue(ctx context.Context, v identity.SealedValue) error {
	plain, err := s.cfg.Sealing.Open(v.Ciphertext, v.AD)
	if err != nil {
		return fmt.Errorf("decrypting the %s: %w", v.Name, err)
	}
	defer clear(plain)
	sealed, err := s.cfg.Sealing.Seal(plain, v.AD)
	if err != nil {
		return fmt.Errorf("encrypting the %s: %w", v.Name, err)
	}
	err = s.cfg.State.Reseal(ctx, v, sealed)
	if errors.Is(err, identity.ErrPrecondition) || errors.Is(err, identity.ErrNotFound) {
		return nil // it was resealed or removed meanwhile; the next round checks again
	}
	if err != nil {
		return fmt.Errorf("storing the re-encrypted %s: %w", v.Name, err)
	}
	return nil
}

func (s *Service) activeTerm() (identity.SealTerm, bool) {
	for _, t := range s.cfg.State.SealTerms() {
		if t.State == identity.SealActive {
			return t, true
		}
	}
	return identity.SealTerm{}, false
}
