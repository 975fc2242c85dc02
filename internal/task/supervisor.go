package task

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"
)

// ReportAfter is how long a task fails before it is reported. Elections, restarts and rollouts take less time, so
// they do not make a healthy installation look broken.
const ReportAfter = 3 * time.Minute

// Supervisor knows the running tasks of one member, agent or proxy. The zero value is ready for use.
type Supervisor struct {
	mu      sync.Mutex
	running map[*state]struct{}
}

type supervisorKey struct{}

// Context returns a context whose tasks report to s. The supervisor travels in the context because a task belongs to
// whatever its context belongs to. For example, a leader's tasks and their failures end with the leadership.
//
// A task whose context has no supervisor, as in a command or the SDK, is retried and logged in the same way.
func (s *Supervisor) Context(ctx context.Context) context.Context {
	return context.WithValue(ctx, supervisorKey{}, s)
}

// supervise adds a task to the context's supervisor, until the returned function is called.
func supervise(ctx context.Context, task *state) (remove func()) {
	s, ok := ctx.Value(supervisorKey{}).(*Supervisor)
	if !ok {
		return func() {}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running == nil {
		s.running = map[*state]struct{}{}
	}
	s.running[task] = struct{}{}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.running, task)
	}
}

// Failure describes a task that has been failing for at least ReportAfter.
type Failure struct {
	Name, Subject, ReportedBy string // as in Task
	For                       time.Duration
	// Error is the latest error. It may contain names and addresses, so an unauthenticated port must not show it.
	Error string
	// Cause is the same error as a value, for errors.Is.
	Cause error
}

// Failing returns the tasks that have been failing for at least ReportAfter, ordered by name and subject.
func (s *Supervisor) Failing() []Failure {
	s.mu.Lock()
	defer s.mu.Unlock()
	var failures []Failure
	for task := range s.running {
		if f, ok := task.failure(); ok {
			failures = append(failures, f)
		}
	}
	slices.SortFunc(failures, func(a, b Failure) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Subject, b.Subject))
	})
	return failures
}

// Notes returns a line for /ready about each failing task that has no note of its own. Anybody may read that port, so
// a line has the task's constant name, and neither its subject nor its error.
func (s *Supervisor) Notes() []string {
	var notes []string
	for _, f := range s.Failing() {
		if f.ReportedBy == "" {
			notes = append(notes, fmt.Sprintf("the background task %q keeps failing; the log has the error", f.Name))
		}
	}
	return slices.Compact(notes)
}
