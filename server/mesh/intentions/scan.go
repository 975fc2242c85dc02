package intentions

import (
	"context"
	"errors"
	"time"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

// Scan is one turn of reading this member's audit log.
type Scan struct {
	Filter audit.Filter
	After  *memberv1.LogPosition // where the previous turn ended; nil: this is the first
	What   string                // names the records in the gaps
	Each   func(*audit.Record)
}

// ScanLog reads as much as it can in one turn. It then says what is missing, or where to go on. Package secrets uses it
// too, so that all scans share one core.
func (s *Service) ScanLog(ctx context.Context, q Scan) (gaps []string, more *memberv1.LogPosition) {
	ctx, cancel := peers.WithinDeadline(ctx, trafficTime)
	defer cancel()
	var cursor audit.Cursor
	reached := q.Filter.Since
	if q.After != nil {
		cursor.Sequence, reached = q.After.Sequence, q.After.Time.AsTime()
	} else if start := s.logStart(ctx); start.After(reached) {
		gaps = append(gaps, api.LogStartGap(start))
	}
	err := s.takeTurn(ctx, audit.Query{Filter: q.Filter, Cursor: &cursor}, func(line []byte) error {
		record, err := audit.Parse(line)
		if err == nil {
			reached = record.Time
			q.Each(record)
		}
		return err
	})
	switch {
	case errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil:
		more = &memberv1.LogPosition{Sequence: cursor.Sequence, Time: api.TimeToWire(reached)}
	case errors.Is(err, context.DeadlineExceeded):
		gaps = append(gaps, "reading its audit log timed out after the records up to "+
			reached.UTC().Format(time.RFC3339)+". Use a longer --timeout or a shorter --since")
	case errors.Is(err, identity.ErrPrecondition):
		gaps = append(gaps, "it keeps no audit files (audit.file.off), so its agents' reports are missing")
	case err != nil:
		gaps = append(gaps, "it cannot read all of its audit log: "+err.Error())
	}
	if cursor.Damaged {
		gaps = append(gaps, "its audit log is damaged, so "+q.What+" may be missing. On that member, run: "+
			"`countersign audit verify`")
	}
	return gaps, more
}

func (s *Service) takeTurn(ctx context.Context, q audit.Query, each func(line []byte) error) error {
	ctx, cancel := context.WithTimeout(ctx, turnTime)
	defer cancel()
	select {
	case s.scans <- struct{}{}:
		defer func() { <-s.scans }()
	case <-ctx.Done():
		return ctx.Err()
	}
	return s.cfg.QueryAudit(ctx, q, each)
}

var errFound = errors.New("found")

// logStart returns the time of the oldest record. It is zero if the log cannot be read, which ScanLog reports.
func (s *Service) logStart(ctx context.Context) (start time.Time) {
	err := s.cfg.QueryAudit(ctx, audit.Query{}, func(line []byte) error {
		r, err := audit.Parse(line)
		if err != nil {
			return nil
		}
		start = r.Time
		return errFound
	})
	if err == nil { // it is empty
		return s.cfg.Now()
	}
	return start
}
