package export

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/audit/nodenames"
)

const (
	// auditBatch is how many bytes of lines go into one message.
	auditBatch = 64 << 10
	// heartbeat is how long a search goes on without a message.
	heartbeat = time.Second
)

type logPart = memberv1.ReadLogResponse

func (s *Service) parseQuery(req *adminv1.AuditQuery) (audit.Query, error) {
	if n := len(req.GetActions()); n > 64 {
		return audit.Query{}, fmt.Errorf("%w: the audit query has too many actions (%d, the limit is 64)",
			identity.ErrInvalid, n)
	}
	q := audit.Query{
		Filter: audit.Filter{Outcome: audit.Outcome(req.GetOutcome()), Who: req.GetWho(), Subject: req.GetSubject()},
		Tail:   int(min(req.GetTail(), audit.MaxTail+1)), Follow: req.GetFollow(),
	}
	if req.GetSince() != nil {
		q.Since = req.Since.AsTime()
	}
	if req.GetUntil() != nil {
		q.Until = req.Until.AsTime()
	}
	for _, a := range req.GetActions() {
		q.Actions = append(q.Actions, audit.Action(a))
	}
	names := nodenames.New(s.cfg.State)
	q.WhoAlso, q.SubjectAlso = names.Aliases(q.Who), names.Aliases(q.Subject)
	return q, nil
}

// labels returns a function that gives each message of a stream what its reader needs to make sentences of the lines.
func (s *Service) labels(ctx context.Context) func(lines []string) (trustDomain string, nodes map[string]string) {
	names, pending := nodenames.ForCaller(ctx, s.cfg.State), s.cfg.TrustDomain.Name()
	return func(lines []string) (trustDomain string, _ map[string]string) {
		trustDomain, pending = pending, ""
		return trustDomain, names.In(lines...)
	}
}

// QueryAudit streams records from this member's files. A slow reader blocks no other call.
func (s *Service) QueryAudit(req *adminv1.AuditQuery, stream grpc.ServerStreamingServer[adminv1.AuditRecords]) error {
	q, err := s.parseQuery(req)
	if err != nil {
		return err
	}
	s.cfg.Logs.Aliases(stream.Context(), q.Who, q.Subject).AddTo(&q.Filter)
	labels := s.labels(stream.Context())
	return s.readOwn(stream.Context(), q, func(part *logPart) error {
		if len(part.Lines) == 0 && part.Reached == nil {
			return nil
		}
		m := &adminv1.AuditRecords{Lines: part.Lines, Reached: part.Reached}
		m.TrustDomain, m.NodeNames = labels(m.Lines)
		return stream.Send(m)
	})
}

// ReadLog streams this member's records to another member.
func (s *Service) ReadLog(req *memberv1.ReadLogRequest, stream grpc.ServerStreamingServer[logPart]) error {
	ctx := stream.Context()
	q, err := s.parseQuery(req.Query)
	if err != nil {
		return err
	}
	logsearch.Aliases{Who: req.WhoAlso, Subject: req.SubjectAlso}.AddTo(&q.Filter)
	if q.Cursor = (&audit.Cursor{Sequence: req.After}); req.After != 0 {
		q.Tail = 0
		if s.endsBefore(ctx, req.After) { // this member has lost its disk, and has joined again under its name
			q.Cursor.Sequence = 0
			if err := stream.Send(&logPart{}); err != nil {
				return err
			}
		}
	}
	return s.readOwn(ctx, q, stream.Send)
}

// endsBefore reports whether this member's log is known to have no record with that number yet.
func (s *Service) endsBefore(ctx context.Context, sequence uint64) bool {
	var end audit.Cursor
	err := s.cfg.Audit.Query(ctx, audit.Query{Tail: 1, Cursor: &end}, func([]byte) error { return nil })
	return err == nil && end.Sequence != 0 && end.Sequence < sequence
}

// readOwn runs a query on this member's log. The goroutine that reads also sends the heartbeats, so they stop when the
// disk hangs.
func (s *Service) readOwn(ctx context.Context, q audit.Query, send func(*logPart) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() { // a following client must not keep the member from stopping
		select {
		case <-s.stopping:
			cancel(fmt.Errorf("%w: this member is stopping", identity.ErrUnavailable))
		case <-ctx.Done():
		}
	}()
	next, size, sent := &logPart{}, 0, time.Now()
	flush := func() error {
		part := next
		if q.Cursor != nil {
			part.ReadTo, part.Damaged = q.Cursor.Sequence, q.Cursor.Damaged
		}
		next, size, sent = &logPart{Live: part.Live}, 0, time.Now()
		return send(part)
	}
	var reached time.Time
	reported := sent
	q.Reached = &reached
	q.Progress = func(atEnd bool) error {
		switch {
		case atEnd && !next.Live:
			next.Live = true
		case !next.Live && time.Since(reported) >= heartbeat:
			next.Reached, reported = api.TimeToWire(reached), time.Now()
		case !next.Live || time.Since(sent) < heartbeat:
			return nil
		}
		return flush()
	}
	err := s.cfg.Audit.Query(ctx, q, func(line []byte) error {
		next.Lines, size = append(next.Lines, strings.ToValidUTF8(string(line), "\uFFFD")), size+len(line)+1
		if q.Follow || size >= auditBatch { // a following client wants each line at once
			return flush()
		}
		return nil
	})
	if errors.Is(err, context.Canceled) {
		return context.Cause(ctx)
	}
	if err != nil {
		if len(next.Lines) > 0 {
			_ = flush() // the records that could be read; the error below matters more than this one
		}
		return fmt.Errorf("reading the audit log: %w", err)
	}
	return flush()
}
