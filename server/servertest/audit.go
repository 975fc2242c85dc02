package servertest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
)

// Audit keeps events, and fails when told to.
type Audit struct {
	mu     sync.Mutex
	events []audit.Event
	Down   error             // of Ready and Record
	Deaf   error             // of Record alone
	Before func(audit.Event) // runs between a record and the recorded action
}

func (f *Audit) Record(_ context.Context, events ...audit.Event) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := cmp.Or(f.Down, f.Deaf); err != nil {
		return err
	}
	f.events = append(f.events, events...)
	if f.Before != nil {
		for _, e := range events {
			f.Before(e)
		}
	}
	return nil
}

func (f *Audit) Note(_ string, e audit.Event) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.events = append(f.events, e)
}

func (f *Audit) Query(ctx context.Context, q audit.Query, yield func([]byte) error) error {
	f.mu.Lock()
	events := slices.Clone(f.events)
	f.mu.Unlock()
	for _, e := range events {
		if err := yield(fmt.Appendf(nil, "%s %s", e.Action, e.Outcome)); err != nil {
			return err
		}
	}
	if q.Follow {
		<-ctx.Done()
	}
	return ctx.Err()
}

// Newest finds nothing. Tests of it use the real log.
func (f *Audit) Newest(context.Context, audit.Back) (audit.Found, error) { return audit.Found{}, nil }

// Activity, ActivitySince, Head and Holds answer as a log without files does.
func (f *Audit) Activity() []audit.Minute                         { return nil }
func (f *Audit) ActivitySince() time.Time                         { return time.Time{} }
func (f *Audit) Head() (anchor.Head, <-chan struct{})             { return anchor.Head{}, nil }
func (f *Audit) Holds(context.Context, anchor.Head) (bool, error) { return false, nil }

func (f *Audit) Ready() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.Down
}

func (f *Audit) Set(g func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	g()
}

// Text is all that was recorded.
func (f *Audit) Text() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return fmt.Sprintf("%+v", f.events)
}

var ErrAuditDown = fmt.Errorf("%w: the audit log is down", identity.ErrUnavailable)

// Find returns the events of an action with an outcome.
func (f *Audit) Find(action audit.Action, outcome audit.Outcome) []audit.Event {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(f.events), func(e audit.Event) bool {
		return e.Action != action || e.Outcome != outcome
	})
}
