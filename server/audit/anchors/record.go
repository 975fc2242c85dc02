package anchors

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
)

const (
	// interval is the least time between two heads of a member, and between its start and its first head. A write right
	// at the start could raise the revision of a cluster that was rolled back before its agents report the rollback.
	interval = time.Minute
	// attemptTime bounds one comparison and its write.
	attemptTime = 30 * time.Second
)

// Run records this member's heads until ctx ends. Recording a head adds no record to the log, so an idle member writes
// nothing.
func (s *Service) Run(ctx context.Context) {
	var recorded anchor.Head
	if !s.awaitRecords(ctx, recorded) {
		return
	}
	// Files are most easily changed while the member is stopped, so a loss is looked for at once.
	task.Task{
		Name: "look for lost audit records",
		// It fails at most starts, until there is a leader.
		Log: s.cfg.Log, Level: slog.LevelDebug, Message: "cannot look for lost audit records: trying again",
		Backoff: retry.Backoff{Min: peers.RetryFirst, Max: peers.RetryMost},
	}.Retry(ctx, func(ctx context.Context) error {
		_, err := s.record(ctx, true)
		return err
	})
	task.Task{
		Name: "record the head of the audit log",
		Log:  s.cfg.Log, Message: "cannot record the head of the audit log: trying again in a minute",
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		for s.awaitRecords(ctx, recorded) && retry.Sleep(ctx, interval) {
			head, err := s.record(ctx, false)
			if err != nil {
				return task.RetryAfter(0, err) // the next attempt begins with the interval
			}
			recorded = head
			healthy()
		}
		return ctx.Err()
	})
}

// awaitRecords waits until the log has gone beyond a head, and reports whether ctx lasted.
func (s *Service) awaitRecords(ctx context.Context, after anchor.Head) bool {
	for {
		head, changed := s.cfg.Files.Head()
		if head.Seq > after.Seq {
			return true
		}
		select {
		case <-ctx.Done():
			return false
		case <-changed:
		}
	}
}

// record looks for the last recorded head in the files, and then records the present one. The store takes it only if
// that comparison was with its last head, so a new head never hides a loss. record returns the head that is on record
// afterwards, which is zero while the cluster cannot take one.
func (s *Service) record(ctx context.Context, onlyLoss bool) (anchor.Head, error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTime)
	defer cancel()
	if err := s.cfg.ReadBarrier(ctx); err != nil {
		return anchor.Head{}, err
	}
	registered := slices.ContainsFunc(s.cfg.State.Members(), func(m identity.Member) bool {
		return m.ID == s.cfg.MemberID && len(m.Key) > 0 && bytes.Equal(m.Key, s.cfg.Key)
	})
	if !registered {
		return anchor.Head{}, nil
	}
	logs, err := s.cfg.State.AuditLogs()
	if err != nil {
		return anchor.Head{}, err
	}
	key := anchor.KeyName(s.cfg.Key)
	last, held := anchor.Current(logs, s.cfg.MemberID, key).Last(), true
	if last.Seq > 0 {
		if held, err = s.cfg.Files.Holds(ctx, last); err != nil {
			return anchor.Head{}, fmt.Errorf("looking for record %d: %w", last.Seq, err)
		}
	}
	head, _ := s.cfg.Files.Head()
	lost := !held || head.Seq < last.Seq
	if !lost && (onlyLoss || head.Seq == last.Seq) {
		return last, nil
	}
	if lost {
		s.cfg.Log.Error("the audit log has lost records; run countersign check",
			"record", last.Seq, "recorded", last.Time)
	}
	return head, s.cfg.State.RecordAuditHead(ctx, s.cfg.MemberID, key, last, head, lost)
}
