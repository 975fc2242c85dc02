package export

import (
	"iter"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/server/calls/state"
)

type stateWithLogs struct {
	state.Reader
	logs    []anchor.Log
	members []identity.Member
	epochs  []epoch.Epoch
}

func (s stateWithLogs) History() epoch.History { return epoch.History{Epochs: s.epochs} }

func (s stateWithLogs) Members() []identity.Member { return s.members }

func (stateWithLogs) Agent(string) (*identity.Agent, bool) { return nil, false }

func (stateWithLogs) AllAgents() iter.Seq[*identity.Agent] {
	return slices.Values([]*identity.Agent(nil))
}

func (s stateWithLogs) AuditLogs() ([]anchor.Log, error) { return s.logs, nil }

// searchSince asks member a. The zero time is no start.
func (c *cluster) searchSince(since time.Time) *answer {
	a, q := &answer{ctx: c.t.Context()}, &adminv1.AuditQuery{Actions: []string{"mint."}}
	if !since.IsZero() {
		q.Since = timestamppb.New(since)
	}
	if err := c.members["a"].QueryCluster(q, a); err != nil {
		c.t.Fatal(err)
	}
	return a
}

func TestSearchWarnsOfRemovedBeginning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "a", "b", "c")
		early := time.Now().Add(-time.Hour)
		for _, id := range []string{"a", "b"} {
			if err := os.Remove(filepath.Join(c.members[id].dir, "audit-00000000000000000001.jsonl")); err != nil {
				t.Fatal(err)
			}
		}
		c.mint("a1 b1 c1")
		c.searchSince(time.Time{}).want(t, "a1 b1 c1",
			"member a: its audit log is damaged", "member b: its audit log is damaged")
		byRetention := audit.Event{
			Action: audit.LogRemoved, Outcome: audit.OK, Details: audit.Details{{Key: "up_to", Value: "1"}},
		}
		for _, id := range []string{"a", "b"} {
			if err := c.members[id].log.Record(t.Context(), byRetention); err != nil {
				t.Fatal(err)
			}
		}
		c.searchSince(early).want(t, "a1 b1 c1", "member a: its records before", "member b: its records before")
		c.searchSince(time.Time{}).want(t, "a1 b1 c1")
		c.searchSince(time.Now()).want(t, "c1")
	})
}

func TestSearchWarnsOfKnownGaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, now := newCluster(t, "a", "b", "c"), time.Now()
		heads := []anchor.Head{{Seq: 5, Time: now}}
		c.members["a"].cfg.State = stateWithLogs{logs: []anchor.Log{
			{Member: "a", Heads: heads, Loss: &anchor.Loss{FoundAt: now}},
			{Member: "b", Heads: heads, Loss: &anchor.Loss{FoundAt: now, AcknowledgedBy: "alice"}},
			{Member: "c", Heads: heads},
			{Member: "d", Heads: heads},
			{Member: "a", Heads: heads},
			{Member: "b", Heads: heads},
			{Member: "c", Heads: heads},
		}}
		const lost = ": the member's audit log was truncated"
		c.searchSince(time.Time{}).want(t, "", "member a"+lost, "member c: it was removed", "member d: it was removed")
		c.searchSince(now.Add(-time.Hour)).want(t, "",
			"member a"+lost, "member b"+lost, "member c: it was removed", "member d: it was removed")
		c.searchSince(now.Add(time.Hour)).want(t, "")
	})
}

// A restored state has the heads of the backup's time, but the logs went on until the loss.
func TestSearchWarnsAfterRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, now := newCluster(t, "a"), time.Now()
		logAt := func(key string, ago time.Duration) anchor.Log {
			heads := []anchor.Head{{Seq: 5, Time: now.Add(-ago)}}
			return anchor.Log{Member: "a", Key: anchor.KeyName([]byte(key)), Heads: heads}
		}
		has := func(key string, logs ...anchor.Log) {
			members := []identity.Member{{ID: "a", Key: []byte(key)}}
			c.members["a"].cfg.State = stateWithLogs{logs: logs, members: members}
		}
		const lost = "member a: it was removed, replaced or restored, so its records until about "
		has("old", logAt("old", 24*time.Hour))
		c.searchSince(time.Time{}).want(t, "")

		has("new", logAt("old", 24*time.Hour))
		c.searchSince(time.Time{}).want(t, "", lost)
		c.searchSince(now.Add(-time.Hour)).want(t, "", lost)

		has("new", logAt("old", 24*time.Hour), logAt("new", time.Hour))
		c.searchSince(now.Add(-2*time.Hour)).want(t, "", lost+now.Add(-time.Hour).UTC().Format(time.RFC3339))
		c.searchSince(now.Add(-time.Minute)).want(t, "")

		has("new", logAt("old", 2*usualRetention), logAt("new", usualRetention+time.Hour))
		c.searchSince(time.Time{}).want(t, "")
	})
}

func TestSearchWarnsAfterRestoreOfABackupWithoutHeads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, restored := newCluster(t, "a"), time.Now().Add(-time.Hour)
		c.members["a"].cfg.State = stateWithLogs{epochs: []epoch.Epoch{
			{Cause: epoch.Restore, At: restored}, {Cause: epoch.Recovery, At: time.Now()},
		}}
		c.searchSince(restored.Add(-time.Second)).want(t, "", "the cluster was restored from a backup")
		c.searchSince(restored).want(t, "")
	})
}

// A member that was cut off from the leader, or lived only briefly, has records beyond its last head.
func TestSearchWarnsUntilTheRemoval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, removed := newCluster(t, "a", "b"), time.Now().Add(-time.Hour)
		old, key := []anchor.Head{{Seq: 5, Time: removed.Add(-24 * time.Hour)}}, anchor.KeyName([]byte("same"))
		c.members["a"].cfg.State = stateWithLogs{
			members: []identity.Member{{ID: "b", Key: []byte("same")}},
			logs: []anchor.Log{
				{Member: "b", Key: key, EndedAt: removed}, // its removal has failed, and it is back
				{Member: "c", EndedAt: removed},
				{Member: "d", Heads: old, EndedAt: removed},
			},
		}
		gap := ": it was removed, replaced or restored, so its records until about " +
			removed.UTC().Format(time.RFC3339)
		c.searchSince(time.Time{}).want(t, "", "member c"+gap, "member d"+gap)
		c.searchSince(removed.Add(-time.Second)).want(t, "", "member c"+gap, "member d"+gap)
		c.searchSince(removed).want(t, "")

		c.mint("a1 b1")
		tail := func(n uint32) *answer {
			a, q := &answer{ctx: t.Context()}, &adminv1.AuditQuery{Actions: []string{"mint."}, Tail: n}
			if err := c.members["a"].QueryCluster(q, a); err != nil {
				t.Fatal(err)
			}
			return a
		}
		tail(2).want(t, "a1 b1")
		tail(3).want(t, "a1 b1", "member c"+gap, "member d"+gap)
	})
}
