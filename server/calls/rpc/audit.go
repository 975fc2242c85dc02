package rpc

import (
	"context"
	"errors"
	"io"
	"slices"
	"strconv"
	"sync"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/calls/authn"
)

// nextRequest returns a call ID that is unique across all members and all their runs.
func (s *Server) nextRequest() string {
	return s.requestPrefix + strconv.FormatUint(s.requestCount.Add(1), 36)
}

// callRecord holds what all audit records of one call share.
type callRecord struct {
	row     Row
	method  string
	request string
	who     audit.Who

	mu       sync.Mutex
	subjects []string
	workload []string
	details  audit.Details
	tried    bool // it was recorded as attempted
}

type auditKey struct{}

// auditOf returns the record of the current call, or an empty one outside a call.
func auditOf(ctx context.Context) *callRecord {
	if a, ok := ctx.Value(auditKey{}).(*callRecord); ok {
		return a
	}
	return &callRecord{}
}

// About lets a handler add a subject and details to the last audit record of its call.
func About(ctx context.Context, subject string, details ...audit.Detail) {
	a := auditOf(ctx)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.name(subject)
	a.details = append(a.details, details...)
}

// AboutWorkload names the workload of the call, for the record of its refusal.
func AboutWorkload(ctx context.Context, workload []string) {
	a := auditOf(ctx)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.workload = workload
}

// name adds the subjects that are new and not empty.
func (a *callRecord) name(subjects ...string) {
	for _, s := range subjects {
		if s != "" && !slices.Contains(a.subjects, s) {
			a.subjects = append(a.subjects, s)
		}
	}
}

// fill copies what is known of the call into one of its records.
func (a *callRecord) fill(e *audit.Event) {
	a.mu.Lock()
	defer a.mu.Unlock()
	e.Subjects, e.Workload, e.Details = slices.Clone(a.subjects), a.workload, slices.Clone(a.details)
	if len(e.Subjects) == 0 && a.row.Of != "" {
		e.Subjects = []string{a.row.Of}
	}
}

// Event starts an audit record of the current call. Outside a call, the actor is this member itself.
func (s *Server) Event(ctx context.Context, action audit.Action, outcome audit.Outcome) audit.Event {
	a := auditOf(ctx)
	e := audit.Event{Action: action, Outcome: outcome, RequestID: a.request, Who: a.who}
	if e.Who.Kind == "" {
		e.Who.Kind = "self"
	}
	return e
}

// OnBehalfOf gives work that did not arrive as a call a request ID, and the actor that its audit records name.
func (s *Server) OnBehalfOf(ctx context.Context, who audit.Who) context.Context {
	return context.WithValue(ctx, auditKey{}, &callRecord{request: s.nextRequest(), who: who})
}

// beginAudit gives the call its ID.
func (s *Server) beginAudit(ctx context.Context, who Caller, method string) (context.Context, *callRecord) {
	row := RowOf(method)
	if row.By == 0 {
		row = Row{Action: audit.Call, Mode: AuditByHandler} // it admits nobody, and the refusal is recorded
	}
	a := &callRecord{row: row, method: method, request: s.nextRequest(), who: s.auditWho(who)}
	return context.WithValue(ctx, auditKey{}, a), a
}

func (s *Server) auditWho(c Caller) audit.Who {
	w := audit.Who{Serial: c.serial}
	switch c.Kind {
	case Remote:
		// A caller without a role counts as a workload, whose records the audit log bounds.
		w.Kind = "workload"
		if role := s.cfg.Policy.RoleOf(c); role != "" {
			w.Kind, w.Role = "admin", string(role)
		}
	case Guest:
		w.Kind = "guest"
	case Workload:
		w.Kind = "workload"
	case Member:
		w.Kind = "member"
	case Agent:
		w.Kind = "agent"
	case Local:
		w.Kind = "operator"
	default:
		w.Kind = "guest"
	}
	if !c.ID.IsZero() {
		w.ID = c.ID.String()
	}
	if !c.Addr.IsValid() {
		w.UID, w.LoginUID = strconv.FormatUint(uint64(c.uid), 10), c.login
		return w
	}
	w.Address = c.address
	return w
}

// OutcomeOf classifies the error of a call. ok is false if the caller merely went away, which needs no record.
func OutcomeOf(err error) (o audit.Outcome, kind string, ok bool) {
	code := api.Code(err)
	switch code {
	case codes.Canceled:
		return "", "", false
	case codes.Internal, codes.Unavailable, codes.DeadlineExceeded, codes.Unknown:
		return audit.Failed, code.String(), !errors.Is(err, io.EOF)
	}
	return audit.Refused, code.String(), true
}

// nameObjects takes the subjects of the records from the request, and from the stored object that it refers to. It
// returns false if this member does not have that object.
func (s *Server) nameObjects(a *callRecord, req any) (found bool) {
	if a.row.On == nil || req == nil {
		return true
	}
	a.name(a.row.On(req)...)
	if a.row.Role == "" {
		return true
	}
	names, found := s.cfg.Stored(a.method, req)
	a.name(names...)
	return found
}

// describe takes the details of the records from the request. A caller that was not admitted gets none on record.
func (a *callRecord) describe(req any) {
	if a.row.With != nil && req != nil {
		a.details = a.row.With(req)
	}
}

// recordAttempt records a change before it is made.
func (s *Server) recordAttempt(ctx context.Context, a *callRecord, req any) error {
	a.describe(req)
	found := s.nameObjects(a, req)
	if a.row.Mode != AuditChange {
		return nil
	}
	if !found { // the leader may have it, and would change it
		_ = s.confirmState(ctx, confirmIfPossible)
		s.nameObjects(a, req)
	}
	e := s.Event(ctx, a.row.Action, audit.Attempted)
	a.fill(&e)
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return err
	}
	a.tried = true
	return nil
}

// recordOutcome records how a call ended. It returns an error if a read must not be answered because its record could
// not be written.
func (s *Server) recordOutcome(ctx context.Context, a *callRecord, resp any, err error) error {
	if a.row.Mode == AuditNever {
		return nil
	}
	if err == nil && a.row.Mode == AuditByHandler {
		return nil
	}
	e := s.Event(ctx, a.row.Action, audit.OK)
	a.fill(&e)
	if err != nil {
		if _, done := err.(reported); done {
			return nil // the handler recorded it
		}
		kind, ok := "", false
		if e.Outcome, kind, ok = OutcomeOf(err); !ok && !a.tried {
			return nil
		}
		if !ok {
			e.Outcome = audit.Failed
		}
		if e.Outcome == audit.Failed && a.row.Streams {
			return nil // the client reconnects, and the end of a stream decides nothing
		}
		if a.tried {
			kind = "" // each attempt has its outcome
		}
		if len(e.Subjects)+len(e.Workload) == 0 && e.Who.ID != "" {
			e.Subjects = []string{e.Who.ID} // it concerns nothing but the caller
		}
		e.Reason = err.Error()
		s.cfg.Audit.Note(kind, e)
		return nil
	}
	switch a.row.Mode {
	case AuditChange:
		if a.row.After != nil && resp != nil {
			e.Subjects = append(e.Subjects, a.row.After(resp)...)
		}
		if r, ok := resp.(interface{ GetRevision() uint64 }); ok && !a.row.Deletes {
			e.Revision = r.GetRevision()
		} else {
			e.Revision = s.cfg.Revision()
		}
		s.cfg.Audit.Note("", e) // the change is made, so it is too late to refuse
	case AuditRead:
		return s.cfg.Audit.Record(ctx, e)
	case AuditBestEffort:
		s.cfg.Audit.Note("", e)
	}
	return nil
}

// RecordFailure records that an action failed after it had been recorded as OK.
func (s *Server) RecordFailure(e audit.Event, err error) {
	e.Outcome, e.Reason = audit.Failed, err.Error()
	s.cfg.Audit.Note("", e)
}

// RecordRefusal records why one request of a batch was refused.
func (s *Server) RecordRefusal(ctx context.Context, action audit.Action, err error, subjects, workload []string) {
	outcome, kind, ok := OutcomeOf(err)
	if !ok {
		return
	}
	e := s.Event(ctx, action, outcome)
	e.Reason, e.Subjects, e.Workload = err.Error(), subjects, workload
	s.cfg.Audit.Note(kind, e)
}

// AsSelf runs an operator's method on this member's own initiative, and records it like an operator's call.
func (s *Server) AsSelf(ctx context.Context, method string, req any, do func(context.Context) (any, error)) error {
	ctx, a := s.beginAudit(ctx, Caller{}, method)
	a.who = audit.Who{Kind: "self"}
	if err := s.recordAttempt(ctx, a, req); err != nil {
		return err
	}
	resp, err := do(authn.AsMember(ctx))
	return errors.Join(err, s.recordOutcome(ctx, a, resp, err))
}

// Record writes audit events. After an error, the caller must not carry out the recorded action. A missing actor or
// request ID is taken from ctx.
func (s *Server) Record(ctx context.Context, events ...audit.Event) error {
	for i := range events {
		e := &events[i]
		base := s.Event(ctx, e.Action, e.Outcome)
		if e.Who == (audit.Who{}) {
			e.Who = base.Who
		}
		if e.RequestID == "" {
			e.RequestID = base.RequestID
		}
	}
	return s.cfg.Audit.Record(ctx, events...)
}
