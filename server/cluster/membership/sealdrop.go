package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// keepTerms is how many data keys the cluster keeps at the most, if all members can be asked: the leader drops the
// oldest. A keyring has room for 1000, and some HSMs wrap no more than 450 (16 KiB).
const keepTerms = 100

// DropSeal drops all retired data keys. Each member drops them from its keyring as soon as it hears of that.
func (s *Service) DropSeal(ctx context.Context, _ *adminv1.Empty) (*adminv1.DropSealResponse, error) {
	retired, err := s.retiredTerms(ctx)
	if err == nil {
		err = s.dropTerms(ctx, retired)
	}
	if err != nil {
		return nil, fmt.Errorf("dropping the retired data keys: %w", err)
	}
	return &adminv1.DropSealResponse{Dropped: retired}, nil
}

// retiredTerms returns the numbers of the retired data keys, oldest first, if all can be dropped: none seals a value in
// the state, and every member is reachable and has the active key. An absent member might need an old key to start.
func (s *Service) retiredTerms(ctx context.Context) ([]uint32, error) {
	c := &s.cfg.Sealing
	if !c.enabled() {
		return nil, errNoSealing
	}
	var retired []uint32
	for _, t := range s.cfg.State.SealTerms() {
		if t.State == identity.SealRetired {
			retired = append(retired, t.Number)
		}
	}
	if len(retired) == 0 {
		return nil, nil
	}
	for _, v := range s.cfg.State.SealedValues() {
		if n, ok := c.TermOf(v.Ciphertext); ok && slices.Contains(retired, n) {
			return nil, fmt.Errorf("%w: cannot drop old encryption keys, because the %s is still encrypted with data "+
				"key %d. The leader re-encrypts it automatically, so try again later or check the leader's log",
				identity.ErrPrecondition, v.Name, n)
		}
	}
	secrets, err := s.cfg.State.CountSecrets()
	if err != nil {
		return nil, err
	}
	for _, n := range retired {
		if secrets.ByTerm[n] > 0 {
			return nil, fmt.Errorf("%w: cannot drop old encryption keys, because data key %d is still used by %s. "+
				"The leader re-encrypts secrets automatically, so try again later or check the leader's log",
				identity.ErrPrecondition, n, prose.Count(secrets.ByTerm[n], "secret", "secrets"))
		}
	}
	active, _ := s.activeTerm()
	var away []string
	for _, m := range s.sealReports(ctx) {
		switch {
		case m.Problem != "":
			away = append(away, m.Id+" ("+m.Problem+")")
		case !slices.Contains(m.Terms, active.Number):
			away = append(away, fmt.Sprintf("%s (has not fetched data key %d yet)", m.Id, active.Number))
		}
	}
	if len(away) > 0 {
		return nil, fmt.Errorf("%w: cannot drop old data encryption keys until every member is up and has the active "+
			"key. Not ready: %s. Start these members, or remove those that are permanently lost",
			identity.ErrPrecondition, strings.Join(away, ", "))
	}
	return retired, nil
}

func (s *Service) dropTerms(ctx context.Context, numbers []uint32) error {
	if len(numbers) == 0 {
		return nil
	}
	if err := s.cfg.State.DropSealTerms(ctx, numbers...); err != nil {
		return err
	}
	s.cfg.Log.Info("data keys dropped", "terms", numbers)
	return nil
}

// dropOldest keeps the keyring from filling up. While a member is away nothing is dropped, and countersign check says
// so.
func (s *Service) dropOldest(ctx context.Context) error {
	more := len(s.cfg.State.SealTerms()) - keepTerms
	if more <= 0 {
		return nil
	}
	retired, err := s.retiredTerms(ctx)
	if errors.Is(err, identity.ErrPrecondition) {
		return nil
	}
	if err == nil {
		err = s.dropTerms(ctx, retired[:min(more, len(retired))])
	}
	if err != nil {
		return fmt.Errorf("dropping the oldest data keys: %w", err)
	}
	return nil
}

// retainTerms removes the keys that the cluster has dropped from this member's keyring. Numbers only rise, so an
// unrecorded number below the active one never returns, even if this member's state is stale.
func (s *Service) retainTerms(ctx context.Context) error {
	active, ok := s.activeTerm()
	if !ok {
		return nil
	}
	known := map[uint32]bool{}
	for _, t := range s.cfg.State.SealTerms() {
		known[t.Number] = true
	}
	under, _, err := s.countSealed()
	if err == nil {
		err = s.cfg.Sealing.Retain(ctx, func(n uint32) bool { return n >= active.Number || known[n] || under[n] > 0 })
	}
	if err != nil {
		return fmt.Errorf("dropping old data encryption keys from this member's keyring: %w", err)
	}
	return nil
}

// SealedBefore reports whether an authority's key is sealed under an inactive data key. If the authority is not stored
// yet, the cluster may have dropped that data key.
func (s *Service) SealedBefore(a *identity.Authority) bool {
	if !s.cfg.Sealing.enabled() {
		return false
	}
	active, ok := s.activeTerm()
	n, sealed := s.cfg.Sealing.TermOf(a.SealedKey)
	return ok && sealed && n != active.Number
}
