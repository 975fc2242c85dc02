package export

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

// This file warns of records that are known to be gone. A search without a start asks for whatever is kept, so it does
// not hear of retention, nor of losses that somebody has acknowledged.

const (
	// headInterval is how long a log may have gone on after its last recorded head.
	headInterval = time.Minute
	// usualRetention is how long a search without a start hears of a log that has ended.
	usualRetention = 90 * 24 * time.Hour
)

func searchesPast(q *adminv1.AuditQuery) bool { return q.GetTail() == 0 && !q.GetFollow() }

// KnownGaps describes the logs in the replicated state that a search cannot read whole. since is the start of the
// search's period, or zero if it has none. Its end does not matter, because the state does not say when a log began.
func (s *Service) KnownGaps(since time.Time) (warnings []string) {
	logs, err := s.cfg.State.AuditLogs()
	if err != nil {
		return []string{"cannot tell whether a log has lost records: " + rpc.ShortText(err.Error())}
	}
	hasStart := !since.IsZero()
	if !hasStart {
		since = s.cfg.Now().Add(-usualRetention)
	}
	for i, l := range logs {
		if l.Loss != nil {
			if (hasStart && since.Before(l.Loss.FoundAt)) || (!hasStart && l.Alarms()) {
				warnings = append(warnings, "member "+l.Member+": "+l.DescribeLoss())
			}
		} else if end, ended := s.endOf(&l, logs[i+1:], s.cfg.State.Members()); ended && since.Before(end) {
			gap := fmt.Sprintf(
				"member %s: it was removed, replaced or restored, so its records until about %s may be missing",
				l.Member, end.UTC().Format(time.RFC3339))
			if !slices.Contains(warnings, gap) { // a restore drops the member's key, so its log ends under two keys
				warnings = append(warnings, gap)
			}
		}
	}

	// A backup knows no log that began after it was saved, nor one that had no head yet.
	for _, e := range s.cfg.State.History().Epochs {
		if e.Cause == epoch.Restore && since.Before(e.At) {
			warnings = append(warnings, "the cluster was restored from a backup, so records until "+
				e.At.UTC().Format(time.RFC3339)+" may be missing")
		}
	}
	return warnings
}

// endOf says until when a log that has ended may have gone on.
//
// From feature level 10 on, the state has that time. For a log that ended earlier it is estimated. The last head does
// not tell after a restore, which forgets the heads since the backup. So the end is then the beginning of the member's
// next log, if the member is back.
func (s *Service) endOf(l *anchor.Log, later []anchor.Log, registered []identity.Member) (end time.Time, ended bool) {
	next := slices.IndexFunc(later, func(next anchor.Log) bool { return next.Member == l.Member })
	hasNewKey := slices.ContainsFunc(registered, func(m identity.Member) bool {
		return m.ID == l.Member && len(m.Key) > 0 && anchor.KeyName(m.Key) != l.Key
	})
	isMember := l.Member == s.cfg.MemberID ||
		slices.ContainsFunc(s.cfg.Cluster.Members(), func(m peers.MemberStatus) bool { return m.ID == l.Member })
	hasOldKey := slices.ContainsFunc(registered, func(m identity.Member) bool {
		return m.ID == l.Member && anchor.KeyName(m.Key) == l.Key
	})

	switch {
	case !l.EndedAt.IsZero(): // the clock of the member that removed it may be behind
		isBack := next < 0 && isMember && hasOldKey
		return slices.MaxFunc([]time.Time{l.EndedAt, l.Last().Time}, time.Time.Compare), !isBack
	case next >= 0 && len(later[next].Heads) > 0:
		return later[next].Heads[0].Time, true
	case next >= 0:
		return later[next].EndedAt, true
	case hasNewKey: // its next log has no head yet
		return s.cfg.Now(), true
	}
	return l.Last().Time.Add(headInterval), !isMember
}

// lateStart returns a warning if a log has lost its beginning, as by retention, and the search starts before the rest.
func lateStart(q *adminv1.AuditQuery, firstLine func() (string, error)) string {
	if q.GetSince() == nil || !searchesPast(q) {
		return ""
	}
	line, err := firstLine()
	if err != nil {
		return "cannot find out where its audit log begins: " + rpc.ShortText(err.Error())
	}
	r, err := audit.Parse([]byte(line))
	if err != nil || r.Seq <= 1 || !q.Since.AsTime().Before(r.Time) { // damage has its own warning
		return ""
	}
	return "its records before " + r.Time.UTC().Format(time.RFC3339) + " have been removed"
}

func (s *Service) ownFirstLine(ctx context.Context) (first string, err error) {
	err = s.cfg.Audit.Query(ctx, audit.Query{Cursor: &audit.Cursor{}}, func(line []byte) error {
		first = string(line)
		return io.EOF
	})
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return first, err
}

func (s *Service) firstLineOf(ctx context.Context, member string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, silence)
	defer cancel()
	conn, err := s.dial(ctx, member)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	stream, err := memberv1.NewAuditLogClient(conn).ReadLog(ctx, &memberv1.ReadLogRequest{Query: &adminv1.AuditQuery{}})
	for err == nil {
		var part *logPart
		if part, err = stream.Recv(); len(part.GetLines()) > 0 {
			return part.Lines[0], nil
		}
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return "", err
}
