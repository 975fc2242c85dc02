// Package probe tries a member's outside dependencies before they are needed.
//
// Many of them are used rarely, or only by the leader, so a failure would otherwise show in an emergency or after an
// election. The owner of a dependency only says how to try it. A Monitor decides when to try, and when a failure has
// lasted long enough for a warning.
//
// Neither readiness nor the decision on a request may depend on a result. A result may only change when checks and
// background work contact the dependency. For example, the search for missing database logins pauses while the password
// is Rejected, so that it does not lock the account.
package probe

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"
)

// Kind is a kind of dependency. The values appear in JSON and travel between releases, so they must not change.
type Kind string

// The kinds of dependencies.
const (
	Upstream       Kind = "upstream"
	SealKey        Kind = "seal_key"
	CAKey          Kind = "ca_key"
	KubeCluster    Kind = "kube_cluster"
	Database       Kind = "database"
	Federation     Kind = "federation"
	Provider       Kind = "provider"
	Backup         Kind = "backup"
	AuditCollector Kind = "audit_collector"
	DNS            Kind = "dns"
)

// ID identifies a dependency on all members.
type ID struct {
	Kind Kind
	Name string // of its record or setting
}

// Dependency is a service, key or file that a member may need.
type Dependency struct {
	ID
	// Version changes with the dependency's settings or credentials. A new version is tried at once.
	Version string
	// Local says that Try needs no other service. Every check then calls it, and its failures are Certain.
	Local bool
	// OnDemand says that only a check has the dependency tried, because a try would wake a service that may sleep.
	// A failure is still tried again on schedule, or its alert would outlast the repair.
	OnDemand bool
	// Try must use the real client and credentials, must need no further permission, and must change nothing. It
	// must not spend a credential that has a limited number of uses. It is never called concurrently.
	Try func(context.Context) error
}

// The states of a dependency. Like the kinds, they must not change.
const (
	StateOK          = "ok"
	StateFailing     = "failing"
	StateNotVerified = "not_verified"
	StateNotTried    = "not_tried"
)

// Result is what is known about a dependency.
type Result struct {
	ID
	State                     string
	Err                       error  // why it fails, or is not verified
	Found                     string // see Describe
	LastSuccess, FailingSince time.Time
	Lasting                   bool // the failure deserves a warning
}

// Mark says how an error of a try is treated. Test for one with errors.Is.
type Mark string

// The marks. An error may have several.
const (
	// NotVerified is no failure. The try was forbidden, or only a real use could tell.
	NotVerified Mark = "not verified"
	// Rejected is only for a rejected credential that further tries could lock, such as a password for MySQL. Its
	// warning does not wait, and the tries stop until Version changes or RejectionPause has passed. A client that
	// holds such a credential back by itself, as those for AppRole and HSMs do, uses Certain instead.
	Rejected Mark = "rejected"
	// Certain is for a failure that no restart of a service explains, so its warning does not wait.
	Certain Mark = "certain"
	// Reported is for a failure that has already made real work fail, which has a finding of its own.
	Reported Mark = "reported"
	// Differs is for a dependency that works, but is not the one that the rest of the cluster uses.
	Differs Mark = "differs"
)

func (m Mark) Error() string { return string(m) }

// On marks an error without changing its text. It returns nil if err is nil.
func (m Mark) On(err error) error {
	if err == nil {
		return nil
	}
	return markedError{err, m}
}

// Because returns a new error with the mark.
func (m Mark) Because(text string) error { return m.On(errors.New(text)) }

// If marks err if it wraps target, and otherwise returns it as it is.
func (m Mark) If(err, target error) error {
	if errors.Is(err, target) {
		return m.On(err)
	}
	return err
}

type markedError struct {
	error
	mark Mark
}

func (e markedError) Unwrap() error        { return e.error }
func (e markedError) Is(target error) bool { return target == error(e.mark) }

type foundKey struct{}

// Active reports whether ctx belongs to a try. A client can then be more careful than it is for real work.
func Active(ctx context.Context) bool { return ctx.Value(foundKey{}) != nil }

// Describe adds a few words to the result of a try. Only the goroutine of Try may call it.
func Describe(ctx context.Context, found string) {
	if to, ok := ctx.Value(foundKey{}).(*string); ok {
		*to = found
	}
}

// Once calls try as a Monitor would, and also returns what it has passed to Describe.
func Once(ctx context.Context, try func(context.Context) error) (found string, err error) {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, foundKey{}, &found), timeout)
	defer cancel()
	err = try(ctx)
	return found, err
}

// FileVersions returns a text that changes with the files, so that a check after a repair does not wait for a backoff.
func FileVersions(paths ...string) (version string) {
	for _, path := range paths {
		if file, err := os.Stat(path); err == nil {
			version += fmt.Sprintln(path, file.ModTime().UnixNano(), file.Size(), file.Mode())
		}
	}
	return version
}
