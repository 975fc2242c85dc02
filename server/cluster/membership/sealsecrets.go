package membership

import (
	"context"
	"crypto/sha256"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
)

// countSealed returns how many values are sealed under each data key, and how many there are in all. A secret counts
// once, whatever its versions.
func (s *Service) countSealed() (under map[uint32]uint64, total uint64, _ error) {
	u, err := s.cfg.State.CountSecrets()
	under, total = map[uint32]uint64{}, uint64(u.Secrets)
	for term, n := range u.ByTerm {
		under[term] = uint64(n)
	}
	for _, v := range s.cfg.State.SealedValues() {
		total++
		if n, ok := s.cfg.Sealing.TermOf(v.Ciphertext); ok {
			under[n]++
		}
	}
	return under, total, err
}

// lateSecret reports whether the change left a secret under an inactive term, as a put does that was prepared just
// before a rotation.
func (s *Service) lateSecret(c identity.Change) bool {
	if c.Secret == "" {
		return false
	}
	r, err := s.cfg.State.Secret(c.Secret)
	if err != nil {
		return false
	}
	active, ok := s.activeTerm()
	term, _ := identity.SealedUnder(r.WrappedKey)
	return ok && term != active.Number
}

// rewrapSecrets wraps the keys of all secrets under the active term, and reports each batch's size. It keeps no
// position, because the state shows what is left. A key that does not open delays no other.
func (s *Service) rewrapSecrets(ctx context.Context, active uint32, report func(n int) error) (failed error) {
	for after := ""; ; {
		keys, err := s.cfg.State.SecretKeysNotUnder(active, after)
		if err != nil {
			return err
		}
		if len(keys) == 0 {
			return failed
		}
		var batch []secret.Rewrap
		for _, k := range keys {
			after = k.Name
			if r, err := s.rewrapKey(k); err == nil {
				batch = append(batch, r)
			} else if failed == nil {
				failed = err
			}
		}
		if len(batch) == 0 {
			continue
		}
		n, err := s.cfg.State.RewrapSecrets(ctx, batch)
		if err != nil {
			return fmt.Errorf("storing the re-encrypted keys of %s: %w",
				prose.Count(len(batch), "secret", "secrets"), err)
		}
		if err := report(n); err != nil {
			return err
		}
	}
}

func (s *Service) rewrapKey(k secret.WrappedKey) (secret.Rewrap, error) {
	ad := secret.KeyAD(s.cfg.TrustDomain, k.Name)
	plain, err := s.cfg.Sealing.Open(k.Key, ad)
	if err != nil {
		return secret.Rewrap{}, fmt.Errorf("cannot decrypt the key of secret %s (%w). If the error persists and you "+
			"have a copy of the value, destroy the secret and store it again", k.Name, err)
	}
	defer clear(plain)
	wrapped, err := s.cfg.Sealing.Seal(plain, ad)
	if err != nil {
		return secret.Rewrap{}, fmt.Errorf("encrypting the key of secret %s: %w", k.Name, err)
	}
	old := sha256.Sum256(k.Key)
	return secret.Rewrap{Name: k.Name, Old: old[:], New: wrapped}, nil
}
