package store

import (
	"context"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secret"
)

// Secret returns a secret without its values, or ErrNotFound.
func (s *Store) Secret(name string) (*secret.Secret, error) { return nil, identity.ErrUnavailable }

// SealedSecret returns a version (0: the newest), expired or not, or ErrNotFound. A decision that is made after the
// call is based on a state at least as new.
func (s *Store) SealedSecret(name string, version uint64) (*secret.Sealed, error) {
	return nil, identity.ErrUnavailable
}

// SecretNames pages through the names that a prefix covers. Under secret.Root it omits the reserved ones.
func (s *Store) SecretNames(prefix, after string, limit int) (page []string, next string, err error) {
	return
}

// Secrets is SecretNames with the records.
func (s *Store) Secrets(prefix, after string, limit int) (page []*secret.Secret, next string, err error) {
	return
}

// SecretUsage returns the counters, without a scan.
func (s *Store) SecretUsage() (u secret.Usage) { return }

// DecideSecret asks the policies: see secret.Policies.Decide.
func (s *Store) DecideSecret(ids []string, name string, c secret.Capability) (d secret.Decision) {
	return
}

// SecretPolicy returns one policy.
func (s *Store) SecretPolicy(prefix string, id identity.Pattern) (p *secret.Policy, ok bool) { return }

// SecretPolicies returns all policies, ordered by key.
func (s *Store) SecretPolicies() []secret.Policy { return nil }

// GuardedSecretPolicies returns the guarded policies, ordered by key.
func (s *Store) GuardedSecretPolicies() []secret.Policy { return nil }

// PutSecret stores what secret.Envelope.Seal made. Errors: secret.ErrConflict, ErrExhausted.
func (w *Writer) PutSecret(ctx context.Context, p secret.Put) (out secret.Written, err error) { return }

// DestroySecret removes one version, or all (0), and returns them. If ifLastID is set, it must be the secret's
// (secret.ErrConflict).
func (w *Writer) DestroySecret(ctx context.Context, name string, version uint64,
	ifLastID string) (gone []secret.Version, err error) {
	return
}

// SetSecretPolicy normalizes a policy and creates or replaces it. Unless mayGuard is set, it refuses (ErrDenied) a
// guarded policy, and to replace one.
func (w *Writer) SetSecretPolicy(ctx context.Context, p secret.Policy, mayGuard bool) (out secret.Policy, err error) {
	return
}

// DeleteSecretPolicy removes a policy and returns it, or ErrNotFound. A guarded one needs mayGuard (ErrDenied).
func (w *Writer) DeleteSecretPolicy(ctx context.Context, prefix string, id identity.Pattern,
	mayGuard bool) (out secret.Policy, err error) {
	return
}
