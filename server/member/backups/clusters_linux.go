package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/seal"
)

const (
	// readBudget limits the bytes that are read beyond the necessary backups. A rehearsal runs every day, and must not
	// download a year of large backups each time.
	readBudget = 256 << 20
	// openCost is what opening a backup adds to its size, because that may take a call to a KMS.
	openCost = 1 << 20
)

// readClusterNames finds out which cluster made each backup. That name is only in the encrypted part.
func readClusterNames(ctx context.Context, c *config.Server, at Source, all []*candidate) error {
	if len(all) < 2 {
		return nil
	}
	kek, closeKEK, err := sealkey.OpenBackup(ctx, c)
	if err != nil {
		return explainMissingKey(err, c)
	}
	defer closeKEK()

	for _, b := range worthReading(all) {
		b.cluster, err = readClusterName(ctx, at, b.name, kek)
		switch {
		case err == nil:
		case errors.Is(err, fs.ErrNotExist): // its member has just made another
		case errors.Is(err, seal.ErrOpen):
			b.reason = OtherKey
		case errors.Is(err, identity.ErrInvalid):
			// If this is the chosen backup, its restore fails. Taking an older one instead would hide the damage from
			// the daily rehearsal.
			b.reason = Damaged
		default:
			return fmt.Errorf("cannot tell which cluster made %s (%w). Try again, or specify the backup to use",
				at.Path(b.name), err)
		}
	}
	return nil
}

// worthReading returns all the backups, or as many as the budget allows. It always includes both ends of each series in
// which one member's revisions grow, because a member that creates a new CA counts from one again.
func worthReading(all []*candidate) []*candidate {
	series := slices.SortedFunc(slices.Values(all), func(a, b *candidate) int {
		return cmp.Or(cmp.Compare(a.Member, b.Member), a.CreatedAt.Compare(b.CreatedAt))
	})
	continues := func(i int) bool {
		return i > 0 && i < len(series) &&
			series[i-1].Member == series[i].Member && series[i-1].Revision <= series[i].Revision
	}

	var chosen []*candidate
	budget := int64(readBudget)
	for i, b := range series {
		inner := continues(i) && continues(i+1) && b != all[0]
		if inner {
			budget = max(budget-b.Size-openCost, -1)
		}
		if !inner || budget >= 0 {
			chosen = append(chosen, b)
		}
	}
	return chosen
}

func readClusterName(ctx context.Context, at Source, name string, kek seal.KEK) (revocation.Cluster, error) {
	f, err := at.open(ctx, name)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	b, err := backup.Open(ctx, f, kek, spiffeid.TrustDomain{})
	if err != nil {
		return 0, err
	}
	return store.InspectClusterName(b.State)
}
