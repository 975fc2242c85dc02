package backups

import (
	"context"
	"fmt"
	"io"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/seal"
)

// Reading the state in a backup takes the store, which is built for Linux only.

// Verify reads the whole file and everything in it.
func Verify(
	ctx context.Context, c *config.Server, f io.ReadSeeker, td spiffeid.TrustDomain, p Progress,
) (sum store.Summary, err error) {
	sum, _, err = VerifyAuthorities(ctx, c, f, td, p)
	return sum, err
}

// VerifyAuthorities is Verify, and also returns the backup's authorities.
func VerifyAuthorities(
	ctx context.Context, c *config.Server, f io.ReadSeeker, td spiffeid.TrustDomain, p Progress,
) (sum store.Summary, all []identity.Authority, err error) {
	return VerifyKeys(ctx, c, f, td, p, func(*secret.Sealed, *seal.Keyring) {})
}

// VerifyKeys is VerifyAuthorities, and also passes on the record of each transit key, with the keyring that opens it.
func VerifyKeys(
	ctx context.Context, c *config.Server, f io.ReadSeeker, td spiffeid.TrustDomain, p Progress,
	transitKey func(*secret.Sealed, *seal.Keyring),
) (sum store.Summary, all []identity.Authority, err error) {
	err = Read(ctx, c, f, td, p, "verifying", func(b *backup.Backup) (err error) {
		sum, err = store.Inspect(b.State, func(a identity.Authority) { all = append(all, a) },
			func(key *secret.Sealed) { transitKey(key, b.Keyring) })
		if err == nil {
			err = ExpectEOF(b.State)
		}
		if err != nil {
			return fmt.Errorf("reading the state in the backup: %w", err)
		}
		if sum.TrustDomain != b.Header.TrustDomain {
			return fmt.Errorf("%w: the backup is inconsistent. Its header is for trust domain %q, but its contents "+
				"are for %q. Use another backup",
				identity.ErrInvalid, b.Header.TrustDomain, sum.TrustDomain)
		}
		return nil
	})
	return sum, all, err
}

// ReportState describes a state from its summary.
func ReportState(s store.Summary) *StateReport {
	return &StateReport{
		TrustDomain: s.TrustDomain, Revision: s.Revision, Sequence: s.Sequence, Level: s.Level,
		Entries: s.Entries, KubeClusters: s.KubeClusters, JoinTokens: s.JoinTokens, Agents: s.Agents, Banned: s.Banned,
		Authorities: s.Authorities, Members: s.Members, SealTerms: s.SealTerms, Foreign: s.Foreign,
		Federations: s.Federations, Intentions: s.Intentions, Secrets: s.Secrets, SecretPolicies: s.SecretPolicies,
		BackupKey: s.BackupKey,
	}
}
