package member

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/featurelevel"
)

// sample prepares a copy of what a release has stored.
type sample func(t *testing.T) (c *config.Server, backupFile string, asOf func(*member))

func zipped(file string, from time.Time) sample {
	return func(t *testing.T) (*config.Server, string, func(*member)) { return zippedMember(t, file, from) }
}

func releasedSamples() map[string]sample {
	return map[string]sample{
		"0.1.0": func(t *testing.T) (*config.Server, string, func(*member)) {
			c, asOf := release1Member(t)
			return c, filepath.Join(release1, "backup"), asOf
		},
		"0.2.0":  release2Member,
		"0.3.0":  zipped(release3Sample, release3Time()),
		"0.4.0":  zipped(release4Sample, release4Time()),
		"0.5.0":  zipped(release5Sample, release5Time()),
		"0.6.0":  zipped(release6Sample, release6Time()),
		"0.7.0":  zipped(release7Sample, release7Time()),
		"0.8.0":  zipped(release8Sample, release8Time()),
		"0.9.0":  zipped(release9Sample, release9Time()),
		"0.10.0": zipped(release10Sample, release10Time()),
		"0.11.0": zipped(release11Sample, release11Time()),
	}
}

// The tests of each release check its records. This one checks the level at which the member begins to serve them.
func TestEverySampleIsServedFromTheOldestLevel(t *testing.T) {
	t.Parallel()
	for release, prepare := range releasedSamples() {
		for _, from := range []string{"directory", "backup"} {
			t.Run(release+"/"+from, func(t *testing.T) {
				t.Parallel()
				c, file, asOf := prepare(t)
				if from == "backup" {
					restoreSample(t, c, file, asOf)
				}
				m, _, _ := startMember(t, c, asOf)
				if got := m.store.Level(); got != featurelevel.Oldest {
					t.Errorf("the member is ready at level %d, want %d", got, featurelevel.Oldest)
				}
				m.wantWorkingRevocations(t)
			})
		}
	}
}

// The time of an upgrade outlasts restarts, but not a start of the previous release, which deletes the file.
func TestMemberRemembersItsUpgrade(t *testing.T) {
	t.Parallel()
	c := testConfig(t, "")
	upgradedAt := func() time.Time {
		m, _, stop := startMember(t, c)
		defer stop()
		info, err := peers.ParseMemberInfo(m.info())
		if err != nil || info.UpgradedAt.IsZero() || !info.HoldsLevelSince.IsZero() {
			t.Fatalf("the member reports %+v (%v), want the time of its upgrade, and no hold", info, err)
		}
		return info.UpgradedAt
	}

	first := upgradedAt()
	if got := upgradedAt(); !got.Equal(first) {
		t.Errorf("after a restart, the member was upgraded at %v, want %v", got, first)
	}
	if err := os.Remove(filepath.Join(c.DataDir, "hold.json")); err != nil {
		t.Fatal(err)
	}
	if got := upgradedAt(); !got.After(first) {
		t.Errorf("after a rollback, the member was upgraded at %v, want a time after %v", got, first)
	}
}

// restoreSample restores the backup into a new directory, by the sample's clock.
func restoreSample(t *testing.T, c *config.Server, file string, asOf func(*member)) {
	t.Helper()
	var clock member
	asOf(&clock)
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, clock.hooks.now(), nil); err != nil {
		t.Fatal(err)
	}
}

// wantWorkingRevocations checks that a revocation covers the SVIDs from before it, and no later ones.
func (m *member) wantWorkingRevocations(t *testing.T) {
	t.Helper()
	id := spiffeid.RequireFromPath(m.td, "/probe")
	issue := func() *revocation.SVID {
		mark, err := m.markSVID(id)
		if err != nil {
			t.Fatal(err)
		}
		return &revocation.SVID{ID: id, Mark: revocation.Mark(mark), Own: true}
	}
	before, now := issue(), m.hooks.now()
	if _, err := m.store.Writer(m.node).Revoke(t.Context(), revocation.Earlier(id, now, time.Minute, 0)); err != nil {
		t.Fatal(err)
	}
	set := m.store.Revocations()
	if earlier, later := set.Covers(before, now), set.Covers(issue(), now); earlier == nil || later != nil {
		t.Errorf("the earlier SVID is covered by %v and the later one by %v, want only the earlier", earlier, later)
	}
}

func TestRecoveryBelowTheOldestLevel(t *testing.T) {
	t.Parallel()
	c, _, asOf := zippedMember(t, release3Sample, release3Time())
	c.Cluster.HoldLevel = true
	marker := filepath.Join(c.DataDir, "recovered")
	if err := os.WriteFile(marker, nil, 0o600); err != nil {
		t.Fatal(err)
	}

	m, _, _ := startMember(t, c, asOf)
	until(t, "the recovery is finished", func() bool { return !exists(marker) })
	h := m.store.History()
	if len(h.Epochs) == 0 || h.Epochs[0].Cause != epoch.Recovery {
		t.Errorf("the epochs are %+v, want that of the recovery first", h.Epochs)
	}
	if least := revocation.SequenceAt(release3Time()); h.Now.Sequence < least {
		t.Errorf("the bundle goes on at sequence %d, want at least %d", h.Now.Sequence, least)
	}
}

func TestNewClusterIsNotHeld(t *testing.T) {
	t.Parallel()
	m, _, _ := startMember(t, testConfig(t, "cluster: {hold_level: true}"))
	if got := m.store.Level(); got != store.Level {
		t.Errorf("the member is ready at level %d, want %d", got, store.Level)
	}
}
