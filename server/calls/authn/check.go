package authn

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Config is what a Checker needs. State and Now are required. Without one of the others, the conditions that need it
// refuse every credential that they concern.
type Config struct {
	TrustDomain  spiffeid.TrustDomain
	Now          func() time.Time
	MaxStaleness time.Duration
	AdminRoles   map[spiffeid.ID]identity.AdminRole // of this member's configuration
	State        State
	Cluster      Cluster
	Pods         PodWatch
	Providers    Providers
	Accounts     Accounts
	// CheckAccount must refuse an ACME account that may not give its ID.
	CheckAccount func(*identity.ACMEAccount) error
}

// Checker is safe for concurrent use.
type Checker struct {
	cfg  Config
	pods podIndex
}

// New starts nothing.
func New(cfg Config) *Checker { return &Checker{cfg: cfg.complete()} }

// Verdict is what a Checker has found for a credential that counts.
type Verdict struct {
	Agent      *identity.Agent       // of an agent's own SVID
	Binding    *identity.RoleBinding // of a person; the one without a scope, if there are several
	Role       identity.AdminRole    // at the doors for admins: in the whole trust domain; may be empty
	Scoped     []ScopedRole          // at the same doors
	Downstream *identity.Entry       // at the doors for downstream clusters
}

// inquiry is one decision in progress.
type inquiry struct {
	*Checker
	Verdict
	p    *Principal
	door Door
	now  time.Time

	bindings   []*identity.RoleBinding // all that a person's session rests on
	endedScope string                  // the name of a scope in which it had a role
}

// judge applies the door's conditions to this member's state as it is.
func (c *Checker) judge(p *Principal, d Door) (Verdict, error) {
	if d == 0 || d >= doorCount {
		return Verdict{}, fmt.Errorf("%w: no authentication rule is defined for this call. This is a bug in "+
			"Countersign", identity.ErrDenied)
	}
	q := &inquiry{Checker: c, p: p, door: d, now: c.cfg.Now()}
	for cond := range conditionCount {
		if !d.requires(cond) {
			continue
		}
		if err := conditions[cond].judge(q); err != nil {
			return Verdict{}, err
		}
	}
	return q.Verdict, nil
}

const (
	// MaxLag is how long a record or a pod may take to reach a member that is in contact, with the difference of two
	// members' clocks.
	MaxLag = 2 * time.Minute
	// catchUpLimit bounds the wait for the leader about a credential that is in doubt.
	catchUpLimit = 2 * time.Second
	// leaderLimit bounds that wait at a door that always demands it.
	leaderLimit = 10 * time.Second
)

// missing refuses a credential for something that this member lacks. That has ended, or has not arrived yet.
type missing struct {
	as  error
	why string
	pod bool // it would come from the watch of pods, and not from the leader

	reason error // an error of package errcode, or nil
}

func (m *missing) Error() string { return m.as.Error() + ": " + m.why }
func (m *missing) Unwrap() error { return m.as }

// ErrPodGone is in the refusal of an SVID that meets every condition, except that its pod has ended.
var ErrPodGone = errors.New("its pod is gone")

func (m *missing) Is(target error) bool {
	return (m.pod && errors.Is(ErrPodGone, target)) || errors.Is(m.reason, target)
}

func (m *missing) unavailable() error {
	return fmt.Errorf("%w: cannot authenticate the caller (%s). This member may be out of date, so try again or ask "+
		"another member",
		identity.ErrUnavailable, m.why)
}

// inDoubt is the one rule for a member that is behind. It returns the refusal if the credential is so new that what it
// rests on may not have reached this member. Clients give up after a denial, so the answer must then be "unavailable".
func (c *Checker) inDoubt(p *Principal, err error) *missing {
	m, ok := errors.AsType[*missing](err)
	if !ok {
		return nil
	}
	age := c.cfg.Now().Sub(p.Issued)
	if age < MaxLag || !m.pod && age-MaxLag < c.cfg.Cluster.Staleness() {
		return m
	}
	return nil
}

// Check decides whether a credential counts at a door. It does not wait for the network. The error wraps
// identity.ErrUnavailable if this member cannot tell, and otherwise ErrDenied or ErrUnauthenticated.
func (c *Checker) Check(p Principal, d Door) (Verdict, error) {
	v, err := c.judge(&p, d)
	if m := c.inDoubt(&p, err); m != nil {
		return v, m.unavailable()
	}
	return v, err
}

// Confirm is Check, except that it first catches up with the leader where that settles a doubt, or the door demands it.
func (c *Checker) Confirm(ctx context.Context, p Principal, d Door) (Verdict, error) {
	if d < doorCount && doors[d].askLeader {
		ctx, cancel := context.WithTimeout(ctx, leaderLimit)
		defer cancel()
		if err := c.cfg.Cluster.ReadBarrier(ctx); err != nil {
			return Verdict{}, fmt.Errorf("%w: cannot confirm the list of members with the leader: %w",
				identity.ErrUnavailable, err)
		}
	}
	v, err := c.judge(&p, d)
	m := c.inDoubt(&p, err)
	if m == nil {
		return v, err
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpLimit)
	defer cancel()
	if c.cfg.Cluster.ReadBarrier(ctx) != nil {
		return v, m.unavailable()
	}
	v, err = c.judge(&p, d)
	if m = c.inDoubt(&p, err); m != nil && m.pod {
		return v, m.unavailable()
	}
	return v, err
}

// CheckRecords is Check for the leader, whose records are never behind. Its watch of pods may be, so if that has never
// seen the pod, the error also wraps identity.ErrNotFound.
func (c *Checker) CheckRecords(p Principal, d Door) error {
	_, err := c.judge(&p, d)
	if m, ok := errors.AsType[*missing](err); ok && m.pod {
		return fmt.Errorf("%w: %w", err, identity.ErrNotFound)
	}
	return err
}
