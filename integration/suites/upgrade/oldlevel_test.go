//go:build integration

package upgrade

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/store/featurelevel"
	"countersign.io/countersign/store/seal"
	"countersign.io/countersign/store/storetest"
)

// lowLevel is a level at which the last release serves, and this one does not.
const lowLevel = featurelevel.Oldest - 1

// TestUpgradeFromAHeldLowLevel upgrades three members of the last release that have held a level below this release's
// oldest. The first upgraded member raises the level, although the leader obeys the hold.
func TestUpgradeFromAHeldLowLevel(t *testing.T) {
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	f := heldAtLowLevel(t, last)
	leader, others := f.LeaderAnd()

	f.Swap(t, others[0], harness.Bin)
	levelIs(f, leader, last, featurelevel.Oldest)
	f.Swap(t, others[0], last) // the way back is still open

	for _, m := range f.Members {
		f.Swap(t, m, harness.Bin)
	}
	levelIs(f, leader, harness.Bin, featurelevel.Oldest)
	f.Check(t)
}

// If the dead member kept the level down, nobody would serve after the second restart.
func TestUpgradeFromAHeldLowLevelWithADeadMember(t *testing.T) {
	t.Parallel()
	f := heldAtLowLevel(t, harness.BuildRelease(t, harness.LastCommit))
	leader, others := f.LeaderAnd()
	f.Stand(others[1]).Down()
	others[1].Stop()

	f.Bin = harness.Bin
	for _, m := range []*cluster.Member{leader, others[0]} {
		f.Stand(m).Down()
		m.Stop()
		f.Restart(t, m)
		levelIs(f, m, harness.Bin, featurelevel.Oldest)
	}
	f.Restart(t, others[1])
	f.Check(t)
}

// heldAtLowLevel returns three members of a release under load. A release begins every new cluster at its own level, so
// the first member restores a backup.
func heldAtLowLevel(t *testing.T, release string) *harness.Faults {
	t.Helper()
	dir, raw := t.TempDir(), make([]byte, 32)
	key, file := filepath.Join(dir, "key"), filepath.Join(dir, "backup")
	rand.Read(raw)
	harness.WriteFile(t, key, raw)
	saveLowLevelBackup(t, file, "file:"+key)

	settings := "cluster: {hold_level: true}\nbackup: {key: 'file:" + key + "'}\n"
	w := harness.NewWorldOf(t, release, 3, settings, func(c *cluster.Cluster) {
		c.Prepare = func(m *cluster.Member) error {
			if len(c.Members) > 0 {
				return nil
			}
			config := filepath.Join(m.Dir, "server.yaml")
			harness.WriteFile(t, config, fmt.Appendf(nil,
				"version: 1\ntrust_domain: %s\nname: %s\ndata_dir: %s/data\nlisten: %s\nadmin_socket: %s\n%s",
				c.TrustDomain, m.Name, m.Dir, m.Address, m.Socket, settings))
			_, err := m.Admin(t.Context(), release, "backup", "restore", file, "-c", config)
			return err
		}
	})
	f := &harness.Faults{World: w}
	levelIs(f, w.Members[0], release, lowLevel)

	w.CreateEntry("-s", "k8s:ns:shop", "--id", "spiffe://"+harness.TrustDomain+"/shop/{k8s:sa}", "--x509-ttl", "30s")
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	f.Agent = w.Agent()
	f.Load = harness.StartLoad(w, f.Agent)
	f.Progress()
	return f
}

// saveLowLevelBackup writes the backup of a cluster that has nothing but a JWT authority. The samples of the releases
// would not do here, because their authorities expire.
func saveLowLevelBackup(t *testing.T, file, key string) {
	t.Helper()
	ctx, td := t.Context(), spiffeid.RequireTrustDomainFromString(harness.TrustDomain)
	state := storetest.New(t, td, lowLevel)
	ring, err := seal.NewKeyring()
	state.Must(err)
	authority, private, err := ca.NewJWTAuthority(identity.P256, 365*24*time.Hour, time.Now())
	state.Must(err)
	authority.SealedKey, err = ring.Seal(private, identity.AuthorityAD(td, authority.Kind, authority.ID))
	state.Must(err)
	_, err = state.CreateAuthority(ctx, authority)
	state.Must(err)

	snapshot, err := state.Snapshot()
	state.Must(err)
	defer snapshot.Release()
	var encoded bytes.Buffer
	size, err := snapshot.WriteTo(&encoded)
	state.Must(err)

	kek, err := seal.OpenKEK(ctx, key, seal.Options{MustExist: true})
	state.Must(err)
	out, err := backup.Create(file, false)
	state.Must(err)
	defer out.Abort()
	header := backup.Header{
		TrustDomain: td.Name(), Member: "ca-0", CreatedAt: time.Now(), Revision: state.Revision(), Level: lowLevel,
	}
	state.Must(backup.Save(ctx, out, kek, header, ring, size, func(w io.Writer) error {
		_, err := w.Write(encoded.Bytes())
		return err
	}))
	state.Must(out.Commit())
}
