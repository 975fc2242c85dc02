package admin

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secretexpiry"
)

func (a *admin) secretRollback() *cobra.Command {
	var version uint64
	var ttl time.Duration
	cmd := a.declare(a.namesSecret(&cobra.Command{
		Use: "rollback NAME", Short: "Store the value of an earlier version as a new version",
		Long: `Store the value of an earlier version as a new version. The command never shows the value, but its reads
are audited. The new version keeps the earlier one's expiry, unless you give --ttl. If only the newest version
expires, you must give --ttl. An expired or destroyed version cannot be restored. If somebody stores another version
meanwhile, the command fails and changes nothing.`,
		Example: "  countersign secret rollback shop/db-password --version 3",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := cmp.Or(checkVersion(cmd, version), checkSecretTTL(ttl)); err != nil {
				return err
			}
			var newTTL *time.Duration
			if cmd.Flags().Changed("ttl") {
				newTTL = &ttl
			}
			a.stale = false // a member that is behind could still have a destroyed version
			err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				to := &secretv1.GetRequest{Name: args[0], Version: version}
				res, err := rollBackSecret(ctx, cmd, conn, to, newTTL)
				if err != nil {
					return err
				}
				return a.reportPut(cmd, args[0], res,
					fmt.Sprintf("Restored version %d of secret %s as version %d", version, args[0], res.Version))
			})
			return cli.AdviseMissingSecret(err, "countersign")
		},
	}), behaviour{dryRun: true, strict: true})
	cmd.Flags().Uint64Var(&version, "version", 0, "the version whose value to restore")
	_ = cmd.MarkFlagRequired("version") // fails only for an undefined flag
	cmd.Flags().DurationVar(&ttl, "ttl", 0,
		"the new version expires after this time; 0: never (default the earlier version's expiry)")
	return cmd
}

// rollBackSecret stores a version's value again. If ttl is nil, it keeps that version's expiry.
func rollBackSecret(ctx context.Context, cmd *cobra.Command, conn grpc.ClientConnInterface, to *secretv1.GetRequest,
	ttl *time.Duration) (*secretv1.PutResponse, error) {
	c := adminv1.NewSecretsClient(conn)
	newest, err := newestVersion(ctx, c, to.Name)
	if err != nil {
		return nil, err
	}
	if newest.GetVersion() == to.Version && ttl == nil {
		return nil, fmt.Errorf("%w: version %d is already the newest version of secret %s. Set --version to the "+
			"earlier version that you want back", identity.ErrPrecondition, to.Version, to.Name)
	}
	earlier, err := c.GetSecret(ctx, to)
	if err != nil {
		return nil, err
	}
	defer clear(earlier.Value)

	// The newest version's expiry may be a part of the mistake, or a limit that somebody has set since on purpose.
	if ttl == nil && earlier.ExpiresAt == nil && newest.GetExpiresAt() != nil {
		return nil, fmt.Errorf("%w: version %d of secret %s never expires, but the newest version has an expiry. "+
			"Add --ttl 0 to restore it without an expiry, or give --ttl a lifetime",
			identity.ErrPrecondition, to.Version, to.Name)
	}

	req := &secretv1.PutRequest{Name: to.Name, Value: earlier.Value, IfVersion: new(newest.GetVersion())}
	if err := checkFields(ctx, cmd, c, req); err != nil {
		return nil, err
	}
	if ttl != nil {
		req.TtlSeconds = int64(*ttl / time.Second)
	} else if earlier.ExpiresAt != nil {
		if req.TtlSeconds, err = secondsLeft(ctx, conn, earlier); err != nil {
			return nil, err
		}
		if left := time.Duration(req.TtlSeconds) * time.Second; secretexpiry.LosesAlert(left) {
			text := lostAlertWarning(to.Name, left) + " To choose a lifetime, add --ttl"
			if err := warnWithPreview(cmd, text); err != nil {
				return nil, err
			}
		}
	}
	req.NoExpiry = ttl != nil && *ttl == 0
	return c.PutSecret(ctx, req)
}

func lostAlertWarning(name string, left time.Duration) string {
	return fmt.Sprintf("the new version of secret %s inherits an expiry in %s. No alert fires before it expires, "+
		"because that is less than a week.", name, prose.Duration(left))
}

// secondsLeft asks the member for the time, because a wrong clock on the admin's machine would move the expiry.
func secondsLeft(ctx context.Context, conn grpc.ClientConnInterface, s *secretv1.Secret) (int64, error) {
	clock, err := adminv1.NewCheckupClient(conn).Clock(ctx, &adminv1.ClockRequest{})
	if err != nil {
		return 0, err
	}
	left := s.ExpiresAt.AsTime().Sub(clock.Now.AsTime())
	if left < time.Second { // a TTL of 0 would mean that the value never expires
		return 0, fmt.Errorf("%w: version %d of secret %s cannot be restored, because it expires at %s. Put a new "+
			"version with \"countersign secret put NAME\"",
			identity.ErrNotFound, s.Version, s.Name, timeCell(s.ExpiresAt))
	}
	return int64(left / time.Second), nil
}
