package export

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
)

// This file reads the logs of all members at once, with one goroutine for each. merge.go puts their lines in order.

const (
	// silence is how long a member may send nothing, not even a heartbeat, before the others go on without it.
	silence = 5 * time.Second
	// joinInterval is how often a query that follows looks for new members in this member's own list.
	joinInterval = time.Second
)

var errSilent = fmt.Errorf("it did not answer for %v", silence)

// QueryCluster streams the records of all members in the order of their times.
func (s *Service) QueryCluster(req *adminv1.AuditQuery,
	stream grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
	q, err := s.parseQuery(req)
	if err != nil {
		return err
	}
	var readers sync.WaitGroup
	defer readers.Wait()
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	if !req.Follow {
		ctx = skipmembers.Ensure(ctx)
	}
	labels := s.labels(ctx)
	m := newMerge(q.Tail, func(out *adminv1.ClusterRecords) error {
		out.TrustDomain, out.NodeNames = labels(out.Lines)
		return stream.Send(out)
	})
	people := s.cfg.Logs.Aliases(ctx, q.Who, q.Subject)
	people.AddTo(&q.Filter)
	m.out.Warnings = people.Gaps
	m.warnOfGaps(q.Since, s.KnownGaps)
	own := m.add(s.cfg.MemberID)
	q.Cursor = &audit.Cursor{} // it checks the hash chain
	readers.Go(func() {
		switch err := s.readOwn(ctx, q, func(part *logPart) error { return own.deliver(ctx, part) }); {
		case err == nil:
			own.pause(ctx, lateStart(req, func() (string, error) { return s.ownFirstLine(ctx) }))
		case filesAreOff(err) && logsearch.WantsOnlyKeptLogs(ctx):
			own.pause(ctx, "")
		case filesAreOff(err) && logsearch.InSearch(ctx): // the others may keep files
			own.pause(ctx, "its records are missing: "+err.Error())
		default:
			cancel(err)
		}
	})
	// A member that answers late, or joins, contributes what happened since the query began.
	late := proto.CloneOf(req)
	if late.Tail > 0 {
		late.Tail, late.Since = 0, timestamppb.New(s.cfg.Now())
	}
	askNew := func(first *adminv1.AuditQuery) {
		for _, member := range s.cfg.Cluster.Members() {
			if !m.has(member.ID) {
				src := m.add(member.ID)
				readers.Go(func() { s.readOther(ctx, src, first, late, people) })
			}
		}
	}
	askNew(req)
	if !req.Follow {
		err := m.run(ctx, nil, nil)
		// A revocation acts on what its search has found, so a timeout must not lose the records that wait for a
		// slower member.
		if err != nil && logsearch.InSearch(ctx) {
			return errors.Join(err, m.sendRest())
		}
		return err
	}
	tick := time.NewTicker(joinInterval)
	defer tick.Stop()
	return m.run(ctx, tick.C, func() { askNew(late) })
}

// readOther feeds a source from another member. Package rpc ends a connection between members after about a minute, so
// a call that made progress is continued by another. A query that follows never gives up on a member.
func (s *Service) readOther(ctx context.Context, src *source, first, late *adminv1.AuditQuery,
	people logsearch.Aliases) {
	r := &remoteLog{src: src, ask: &memberv1.ReadLogRequest{
		Query: first, WhoAlso: people.Who, SubjectAlso: people.Subject,
	}}
	backoff := retry.Backoff{Min: peers.RetryFirst, Max: peers.RetryMost}
	for {
		progress, err := s.callOther(ctx, r)
		switch {
		case ctx.Err() != nil:
			return
		case err == nil:
			src.pause(ctx, lateStart(first, func() (string, error) { return s.firstLineOf(ctx, src.member) }))
			return
		case filesAreOff(err) && logsearch.WantsOnlyKeptLogs(ctx):
			src.pause(ctx, "")
			return
		case progress && !errors.Is(err, errSilent):
			backoff.Reset()
		case !r.missing:
			r.missing = true
			src.pause(ctx, r.gap(err))
		}
		if r.missing && !first.Follow || !backoff.Wait(ctx) {
			return
		}
		if r.missing && r.ask.After == 0 {
			r.ask.Query = late
		}
	}
}

// filesAreOff reports whether a log could not be read because of audit.file.off. In every release, that is the only
// precondition of reading one, here or by ReadLog.
func filesAreOff(err error) bool {
	return errors.Is(err, identity.ErrPrecondition) || status.Code(err) == codes.FailedPrecondition
}

// remoteLog is how far another member's log has been read.
type remoteLog struct {
	src     *source
	ask     *memberv1.ReadLogRequest
	missing bool // the caller has been told so
}

func (s *Service) dial(ctx context.Context, member string) (*grpc.ClientConn, error) {
	members := s.cfg.Cluster.Members()
	i := slices.IndexFunc(members, func(m peers.MemberStatus) bool { return m.ID == member })
	if i < 0 {
		return nil, errors.New("it is no longer a member")
	}
	return s.cfg.Cluster.Dial(ctx, identity.Member{ID: members[i].ID, Address: members[i].Address})
}

// callOther makes one call. progress says that another call would not merely repeat it.
func (s *Service) callOther(ctx context.Context, r *remoteLog) (progress bool, err error) {
	call, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(silence, func() { cancel(errSilent) })
	defer watchdog.Stop()
	conn, err := s.dial(call, r.src.member)
	if err != nil {
		return false, err
	}
	defer conn.Close()
	stream, err := memberv1.NewAuditLogClient(conn).ReadLog(call, proto.CloneOf(r.ask))
	for err == nil {
		var part *logPart
		if part, err = stream.Recv(); errors.Is(err, io.EOF) {
			return true, nil
		} else if err == nil {
			watchdog.Stop() // waiting for a slow caller is not the member's silence
			progress = progress || part.Live || part.ReadTo > r.ask.After
			err = r.take(ctx, part)
			watchdog.Reset(silence)
		}
	}
	if call.Err() != nil {
		err = context.Cause(call)
	}
	return progress, err
}

func (r *remoteLog) take(ctx context.Context, part *logPart) error {
	if r.missing {
		r.missing = false
		r.src.warn(ctx, "it is reachable again, and the audit records that it wrote in the meantime follow")
	}
	if part.ReadTo < r.ask.After {
		r.src.warn(ctx, "it started a new audit log, so the last records of the old log may be missing")
	}
	r.ask.After = part.ReadTo
	return r.src.deliver(ctx, part)
}

// gap says which records are missing, and why.
func (r *remoteLog) gap(err error) string {
	what := "its records are missing: "
	if r.ask.After != 0 {
		what = fmt.Sprintf("its records after number %d are missing: ", r.ask.After)
	}
	if errors.Is(err, identity.ErrUnavailable) { // its roll call has failed, so there was no call
		return what + "it did not answer"
	}
	switch st := status.Convert(err); st.Code() {
	case codes.Unavailable:
		return what + "it did not answer (" + rpc.ShortText(st.Message()) + ")"
	default:
		return what + rpc.ShortText(st.Message())
	}
}
