package disk

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/go-hclog"
	hraft "github.com/hashicorp/raft"
)

func TestSnapshotUnderWayIsNoWarning(t *testing.T) {
	var log strings.Builder
	s, err := OpenSnapshots(t.TempDir(), hclog.New(&hclog.LoggerOptions{Output: &log, Level: hclog.Warn}))
	if err != nil {
		t.Fatal(err)
	}
	sink, err := s.Create(1, 5, 1, hraft.Configuration{}, 0, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer sink.Cancel()
	if list, err := s.List(); err != nil || len(list) > 0 || log.Len() > 0 {
		t.Errorf("got %v, %v and the log %q, want nothing", list, err, &log)
	}
	if err := os.Mkdir(filepath.Join(s.path, "1-2-3"), 0o700); err != nil {
		t.Fatal(err)
	}
	if s.List(); log.Len() == 0 {
		t.Error("want a warning about a snapshot without metadata")
	}
}

// A spare snapshot directly follows another of the same entry. Virtual time puts them into the same millisecond.
func TestSnapshotsOfOneEntryGetTheirOwnNames(t *testing.T) {
	for name, overlap := range map[string]bool{"in turn": false, "while the first is being written": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, err := OpenSnapshots(t.TempDir(), hclog.NewNullLogger())
				if err != nil {
					t.Fatal(err)
				}
				create := func() hraft.SnapshotSink {
					sink, err := s.Create(1, 5, 1, hraft.Configuration{}, 0, nil)
					if err != nil {
						t.Fatal(err)
					}
					return sink
				}
				first := create()
				if overlap {
					err = errors.Join(create().Close(), first.Close())
				} else {
					err = errors.Join(first.Close(), create().Close())
				}
				if err != nil {
					t.Errorf("got %v, want both snapshots to be saved", err)
				}
				if list, err := s.List(); err != nil || len(list) != 2 {
					t.Errorf("got %d snapshots and the error %v, want 2 snapshots", len(list), err)
				}
			})
		})
	}
}
