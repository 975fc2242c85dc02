package push

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const (
	// The records a second that an agent, and a pod without one, may cause. An unused budget builds up for
	// burstSeconds. A report beyond it waits, and the agent folds what queues up behind it.
	agentRecords = 50
	podRecords   = 10
	burstSeconds = 200
	// maxRecording bounds the connect records in the audit log's queue, to leave most of it to issuance. It covers the
	// cost of any report.
	maxRecording = 768
)

// recorder is what the reports of all streams share.
type recorder struct {
	room            *semaphore.Weighted
	waiting         atomic.Int64
	written, folded atomic.Uint64
}

// RecordStats counts the connect records of this run.
type RecordStats struct {
	Waiting int64 // for their agent's budget, or for the audit log
	Written uint64
	Folded  uint64 // of Written: those whose source, peer or path is folded
}

// RecordStats does not block.
func (s *Service) RecordStats() RecordStats {
	r := &s.records
	return RecordStats{Waiting: r.waiting.Load(), Written: r.written.Load(), Folded: r.folded.Load()}
}

// handleReport records a report in the background, so that the stream's other messages do not wait for a disk.
func (c *channel) handleReport(m *nodev1.Report) error {
	if err := api.CheckReport(m.GetId(), len(m.GetTraffic())); err != nil {
		return err
	}
	answer := func(err error) *nodev1.SyncResponse {
		r := &nodev1.Recorded{Id: m.Id}
		if err != nil {
			r.Refused, r.Invalid = err.Error(), errors.Is(err, identity.ErrInvalid)
		}
		return &nodev1.SyncResponse{Message: &nodev1.SyncResponse_Recorded{Recorded: r}}
	}
	h := c.service.rules.holderOf(c)
	if h == nil || c.reporting.Swap(true) {
		return c.Send(answer(fmt.Errorf("%w: the agent's previous traffic report is still being processed",
			identity.ErrUnavailable)))
	}
	go func() {
		err := c.service.recordReport(c.Context(), c.session, h, m)
		if errors.Is(err, identity.ErrInvalid) || errors.Is(err, identity.ErrDenied) {
			c.recordRefusal("traffic", m.Traffic[0].GetTo(), err)
		}
		// The next report is admitted only once this answer has its turn, so unread answers cannot pile up.
		c.turn <- struct{}{}
		defer func() { <-c.turn }()
		c.reporting.Store(false)
		if err := c.BidiStreamingServer.Send(answer(err)); err != nil {
			c.session.end(err)
		}
	}()
	return nil
}

// recordReport returns nil once the report's records are durable. Failed calls get no records.
func (s *Service) recordReport(ctx context.Context, sess *Session, h *holder, m *nodev1.Report) error {
	traffic, err := s.checkReport(sess, h, m)
	if err != nil {
		return err
	}
	if traffic[0].Kind == identity.TrafficFailed {
		agent := ""
		if sess.proven == nil {
			agent = sess.agentID
		}
		// An agent keeps no order, and the end of a failure must not overtake the failure.
		slices.SortStableFunc(traffic, func(a, b identity.Traffic) int { return a.Last.Compare(b.Last) })
		for i := range traffic {
			s.cfg.CallFailed(agent, &traffic[i])
		}
		return nil
	}

	to, cost := traffic[0].To, api.TrafficCost(traffic...)
	eventOf, rereads := audit.ConnectEvent, traffic[0].Kind == identity.TrafficReread
	if rereads {
		eventOf, to = audit.RereadEvent, to+" rereads" // the agent reports them independently of the traffic
	}
	s.records.waiting.Add(int64(len(traffic)))
	defer s.records.waiting.Add(-int64(len(traffic)))
	select {
	case h.recording <- struct{}{}:
		defer func() { <-h.recording }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if h.recorded[to] == m.Id {
		return nil
	}
	if err := h.records.WaitN(ctx, cost); err != nil {
		return err
	}
	if err := s.records.room.Acquire(ctx, int64(cost)); err != nil {
		return err
	}
	defer s.records.room.Release(int64(cost))
	events, folded := make([]audit.Event, len(traffic)), uint64(0)
	for i, t := range traffic {
		e := eventOf(t)
		e.Details = append(e.Details, audit.Detail{Key: audit.ReportKey, Value: fmt.Sprintf("%s-%d", m.Id, i+1)})
		if e.Who = s.cfg.Audit.Event(ctx, e.Action, e.Outcome).Who; e.Who.ID == "" {
			e.Who.ID = h.id // a pod has no certificate
		}
		if events[i] = e; t.From == identity.Folded || t.Peer == identity.Folded || t.Path == identity.Folded {
			folded++
		}
	}
	// The end of the stream must not withdraw the records: the traffic has happened.
	if err := s.cfg.Audit.Record(context.WithoutCancel(ctx), events...); err != nil {
		return err
	}
	if len(h.recorded) > 2*h.maxInterests {
		clear(h.recorded)
	}
	h.recorded[to] = m.Id
	if !rereads {
		s.records.written.Add(uint64(len(events)))
		s.records.folded.Add(folded)
	}
	return nil
}

// checkReport returns the normalized traffic, all of which goes to one proven destination.
func (s *Service) checkReport(sess *Session, h *holder, m *nodev1.Report) ([]identity.Traffic, error) {
	to, latest := m.Traffic[0].GetTo(), s.cfg.Now()
	_, until, err := s.verifyProofs(sess, h, to, m.Proofs, latest.Add(-identity.MaxTrafficAge))
	if err != nil {
		return nil, err
	}
	if until.Before(latest) {
		latest = until // an SVID says nothing about the time after its end
	}
	traffic, normalize := make([]identity.Traffic, len(m.Traffic)), identity.NormalizeTraffic
	if m.Traffic[0].GetKind() == string(identity.TrafficReread) {
		normalize = normalizeReread
	}
	for i, w := range m.Traffic {
		if w.GetTo() != to {
			return nil, fmt.Errorf("%w: the agent's traffic report for %s contains traffic to another destination. "+
				"This is probably a bug in the agent",
				identity.ErrInvalid, to)
		}
		failed := string(identity.TrafficFailed)
		if (w.GetKind() == failed) != (m.Traffic[0].GetKind() == failed) {
			return nil, fmt.Errorf("%w: the agent's traffic report for %s mixes failed calls with other traffic. "+
				"This is probably a bug in the agent",
				identity.ErrInvalid, to)
		}
		if traffic[i], err = normalize(api.TrafficFromWire(w), latest); err != nil {
			return nil, err
		}
	}
	return traffic, nil
}

// normalizeReread also checks the name, so that a report cannot plant a record in the story of another SPIFFE ID.
func normalizeReread(t identity.Traffic, latest time.Time) (identity.Traffic, error) {
	if t.Secret != identity.Folded {
		if err := secret.CheckName(t.Secret); err != nil {
			return identity.Traffic{}, err
		}
	}
	return identity.NormalizeReread(t, latest)
}
