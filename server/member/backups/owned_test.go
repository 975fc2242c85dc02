package backups

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
	"countersign.io/countersign/store/seal"
)

// storage is a backup.dir, which outlives the data directories of the member ca-1.
type storage struct {
	t     *testing.T
	at    Location
	key   seal.KEK
	ring  *seal.Keyring
	clock time.Time
}

// dataDir is what a member's data directory contributes to its backups. A copy of the value is a snapshot of the disk.
type dataDir struct {
	owned       Owned
	revision    uint64
	trustDomain string
}

func newDataDir() *dataDir { return &dataDir{trustDomain: "example.org"} }

// eachStorage runs a test with a directory and with a bucket.
func eachStorage(t *testing.T, test func(*testing.T, *storage)) {
	for _, kind := range []string{"directory", "bucket"} {
		t.Run(kind, func(t *testing.T) {
			c := config.Backup{Dir: filepath.Join(t.TempDir(), "backups")}
			if kind == "bucket" {
				server := standin.New(t)
				c = config.Backup{
					Dir: "s3://" + standin.Name + "/prod?endpoint=" + server.URL, CAFile: server.CAFile,
					CredentialsFile: filepath.Join(t.TempDir(), "credentials"),
				}
				credentials := "aws_access_key_id=" + standin.ID + "\naws_secret_access_key=x\n"
				if err := os.WriteFile(c.CredentialsFile, []byte(credentials), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			at, err := Locate(c)
			if err != nil {
				t.Fatal(err)
			}
			s := &storage{t: t, at: at, clock: time.Date(2027, 1, 2, 0, 0, 0, 0, time.UTC)}
			s.key, s.ring = newKeys(t)
			test(t, s)
		})
	}
}

// start starts the schedule of a member that keeps two backups.
func (s *storage) start(d *dataDir) *Schedule {
	schedule := NewSchedule(ScheduleConfig{
		Location: s.at, Member: "ca-1", Every: time.Hour, Keep: 2, Log: slog.New(slog.DiscardHandler),
		Save: func(ctx context.Context, w io.Writer) error {
			h := backup.Header{
				TrustDomain: d.trustDomain, Member: "ca-1", CreatedAt: s.clock, Revision: d.revision, Confirmed: true,
			}
			return backup.Save(ctx, w, s.key, h, s.ring, 0, func(io.Writer) error { return nil })
		},
		Owner: Owner{
			Owned: Owned{slices.Clone(d.owned.Names), d.owned.Adopting}, TrustDomain: d.trustDomain,
			SaveOwned: func(o Owned) error {
				d.owned = Owned{slices.Clone(o.Names), o.Adopting}
				return nil
			},
			Revision: func(context.Context) (uint64, error) { return d.revision, nil },
		},
	})
	schedule.resume(s.t.Context())
	return schedule
}

// backUp makes n backups, with ten writes before each, and returns their names.
func (s *storage) backUp(schedule *Schedule, d *dataDir, k kind, n int) (names []string) {
	s.t.Helper()
	for range n {
		s.clock, d.revision = s.clock.Add(time.Hour), d.revision+10
		b := schedule.backupAt(s.clock, k)
		if err := schedule.attempt(s.t.Context(), b); err != nil {
			s.t.Fatal(err)
		}
		names = append(names, b.name)
	}
	return names
}

// run starts a member, which makes n scheduled backups.
func (s *storage) run(d *dataDir, n int) []string {
	s.t.Helper()
	return s.backUp(s.start(d), d, kindScheduled, n)
}

// runEarlierRelease makes backups that no list names.
func (s *storage) runEarlierRelease(d *dataDir, n int) (names []string) {
	s.t.Helper()
	listed := d.owned
	for range n {
		d.owned = Owned{}
		names = append(names, s.run(d, 1)...)
	}
	d.owned = listed
	return names
}

func (s *storage) want(groups ...[]string) {
	s.t.Helper()
	got, err := s.at.list(s.t.Context())
	if want := slices.Sorted(slices.Values(slices.Concat(groups...))); err != nil || !slices.Equal(got, want) {
		s.t.Errorf("the backups are %v (%v), want %v", got, err, want)
	}
}

func TestEmptyDiskKeepsTheEarlierBackups(t *testing.T) {
	eachStorage(t, func(t *testing.T, s *storage) {
		volume := newDataDir()
		old := s.run(volume, 3)

		empty := newDataDir()
		if _, newest := s.start(empty).Newest(); !newest.IsZero() {
			t.Errorf("the new CA counts the old one's backup of %v as its own", newest)
		}
		accidental := s.run(empty, 9) // its revision passes that of the old CA
		s.want(old[1:], accidental[7:])

		later := s.run(volume, 2) // the volume is mounted again
		s.want(accidental[7:], later)
		if !slices.Equal(volume.owned.Names, later) {
			t.Errorf("the list has %v, want %v", volume.owned.Names, later)
		}
	})
}

func TestSnapshotKeepsTheLaterBackups(t *testing.T) {
	eachStorage(t, func(_ *testing.T, s *storage) {
		d := newDataDir()
		s.run(d, 2)
		snapshot := *d
		lost := s.run(d, 2)

		again := s.run(&snapshot, 9)
		s.want(lost, again[7:])
	})
}

func TestUpgradeAdoptsOnce(t *testing.T) {
	eachStorage(t, func(_ *testing.T, s *storage) {
		d, other := newDataDir(), newDataDir()
		d.owned.Adopting, other.trustDomain, other.revision = true, "other.org", 1000
		s.runEarlierRelease(d, 2)
		foreign := s.runEarlierRelease(other, 1)
		before := s.runEarlierRelease(d, 1)
		upgraded := s.run(d, 1)
		s.want(foreign, before, upgraded)

		rolledBack := s.runEarlierRelease(d, 1)
		upgraded = s.run(d, 3)
		s.want(foreign, rolledBack, upgraded[1:])
	})
}

func TestUpgradeAdoptsNoBackupOfAnotherHistory(t *testing.T) {
	t.Run("a CA that the earlier release has replaced", func(t *testing.T) {
		eachStorage(t, func(_ *testing.T, s *storage) {
			old := s.runEarlierRelease(newDataDir(), 3)
			accidental := newDataDir()
			accidental.owned.Adopting = true
			s.runEarlierRelease(accidental, 5)
			s.want(old, s.run(accidental, 2))
		})
	})
	t.Run("a snapshot from before the upgrade", func(t *testing.T) {
		eachStorage(t, func(_ *testing.T, s *storage) {
			d := newDataDir()
			d.owned.Adopting = true
			s.runEarlierRelease(d, 2)
			snapshot := *d
			lost := s.run(d, 2)
			s.want(lost, s.run(&snapshot, 5)[3:])
		})
	})
}

// unreachable is a location that cannot be listed.
type unreachable struct{ Location }

func (unreachable) list(context.Context) ([]string, error) { return nil, identity.ErrUnavailable }

func TestAdoptionWaitsForTheStorage(t *testing.T) {
	eachStorage(t, func(t *testing.T, s *storage) {
		d := newDataDir()
		d.owned.Adopting = true
		s.runEarlierRelease(d, 2)

		working := s.at
		s.at = unreachable{working}
		schedule := s.start(d)
		if !d.owned.Adopting {
			t.Fatal("the adoption has ended, although nothing could be listed")
		}
		s.at, schedule.at = working, working
		s.want(s.backUp(schedule, d, kindScheduled, 2))
	})
}

// A crash just before or after a backup gets its name leaves no file that stays for ever.
func TestInterruptedBackupIsOwned(t *testing.T) {
	for name, stores := range map[string]bool{"lost": false, "stored": true} {
		t.Run(name, func(t *testing.T) {
			eachStorage(t, func(t *testing.T, s *storage) {
				d := newDataDir()
				schedule := s.start(d)
				schedule.create = func(ctx context.Context, name string, replace bool) (File, error) {
					f, err := s.at.Create(ctx, name, replace)
					return failingCommit{f, stores}, err
				}
				if err := schedule.attemptAt(t.Context(), s.clock); err == nil {
					t.Fatal("the backup did not fail")
				}
				s.want(s.run(d, 2))
			})
		})
	}
}

func TestBackupsGoOnWhileTheListCannotBeSaved(t *testing.T) {
	eachStorage(t, func(_ *testing.T, s *storage) {
		d := newDataDir()
		schedule := s.start(d)
		schedule.owner.SaveOwned = func(Owned) error { return errors.New("no space left") }
		s.want(s.backUp(schedule, d, kindScheduled, 3)[1:])
	})
}

func TestNamesOfAbsentBackupsAreLimited(t *testing.T) {
	eachStorage(t, func(t *testing.T, s *storage) {
		d := newDataDir()
		for i := range 2 * spareNames {
			d.owned.Names = append(d.owned.Names, fmt.Sprint("absent-", i))
		}
		want := slices.Clone(d.owned.Names[spareNames-2:])
		want = append(want, s.run(d, 1)...)
		if !slices.Equal(d.owned.Names, want) {
			t.Errorf("the list has %v, want %v", d.owned.Names, want)
		}
	})
}

func TestTriggeredBackupsReplaceOnlyEachOther(t *testing.T) {
	eachStorage(t, func(_ *testing.T, s *storage) {
		d := newDataDir()
		scheduled := s.run(d, 2)
		triggered := s.backUp(s.start(d), d, kindTriggered, 5)
		s.want(scheduled, triggered[3:])

		// They stay until they are older than every scheduled backup.
		next := s.run(d, 1)
		s.want(scheduled[1:], triggered[3:], next)
		s.want(next, s.run(d, 1))
	})
}

func TestTriggeredBackupOfALostStateStays(t *testing.T) {
	eachStorage(t, func(_ *testing.T, s *storage) {
		d := newDataDir()
		d.revision = 1000
		triggered := s.backUp(s.start(d), d, kindTriggered, 1)
		d.revision = 0 // as after a recovery from an older state
		s.want(triggered, s.run(d, 3)[1:])
	})
}

func TestTriggeredBackupsDoNotPostponeScheduledOnes(t *testing.T) {
	s := newScheduled(t, 2*60+1)
	s.every, s.keep = time.Minute, 5
	s.Require(1) // the first backup is due anyway, so it counts as scheduled
	s.Schedule.record = func(string, error) { s.Require(s.Covered() + 1) }
	if err := s.Run(t.Context()); err != nil {
		t.Fatal(err)
	}

	want := []string{
		"countersign-ca-1-20270102T030406Z.backup",
		"countersign-ca-1-20270102T030506Z.backup",
		"countersign-ca-1-20270102T030603Z-keys.backup",
		"countersign-ca-1-20270102T030604Z-keys.backup",
		"countersign-ca-1-20270102T030605Z-keys.backup",
		"countersign-ca-1-20270102T030606Z.backup",
	}
	if got := s.names(t); !slices.Equal(got, want) {
		t.Errorf("the backups are %v, want %v", got, want)
	}
}
