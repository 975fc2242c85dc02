// Package search answers an operator who looks for something: the console, countersign search and countersign identity
// show. It changes nothing, and limits every answer.
//
// search.go and describe.go read the state in memory. events.go reads the audit logs of all members, agents.go takes a
// census, and watch.go says when to look again. live.go asks all members for their agents' workloads, and explain.go
// compares one with the entries.
package search

import (
	"cmp"
	"context"
	"fmt"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/mesh/directory"
)

const (
	// askTime is how long the other members are waited for. A page must appear while one of them is away.
	askTime = 2 * time.Second
	// maxScans is how many scans of the state, and how many of the audit log, run at once. The others wait, so that
	// consoles leave the cores to issuance.
	maxScans = 2
)

// Config is what a Service needs. Every field is required.
type Config struct {
	peers.Self
	State   state.Reader
	Cluster peers.Asked
	Audit   Audit
	Access  Access
	// Census is presence.Service.Take.
	Census func(ctx context.Context, kind identity.AuthorityKind, authority string) presence.Result
	// Inventories is directory.Service.Inventories.
	Inventories func(context.Context) (all []*directory.Inventory, gaps []string)
	Agents      Agents
	Issuer      Issuer
	// ACME is acmeaccounts.Service.Certificates.
	ACME func(context.Context) (byID map[string][]livesvids.Holding, gaps []string)
	// Logs gives the other names of people, and the gaps that removed members have left.
	Logs *logsearch.Logs
	// CheckSecret is secrets.Service.CheckSecretAccess.
	CheckSecret func(context.Context, *adminv1.CheckSecretAccessRequest) (*adminv1.CheckSecretAccessResponse, error)
	// Credentials decides which machines are served.
	Credentials *authn.Checker
}

// Audit reads this member's audit log. *audit.Log implements it.
type Audit interface {
	Newest(ctx context.Context, q audit.Back) (audit.Found, error)
	Query(ctx context.Context, q audit.Query, f func(line []byte) error) error
	Activity() []audit.Minute
	ActivitySince() time.Time
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	ActiveAgents() []identity.Agent
}

// Service serves the admins' Insight and Live APIs, and the members' Events and Served APIs.
type Service struct {
	cfg                  Config
	stateScans, logScans turns
	watchers             watchers
	corpus               corpus
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{
		cfg: cfg, stateScans: make(turns, maxScans), logScans: make(turns, maxScans), watchers: newWatchers(),
	}
}

// turns has an element for each scan that runs.
type turns chan struct{}

func (t turns) take(ctx context.Context) error {
	select {
	case t <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (t turns) release() { <-t }

// limitOf applies the default and the maximum of a request's limit.
func limitOf(asked uint32, standard, most int) (int, error) {
	if asked > uint32(most) {
		return 0, fmt.Errorf("%w: too many results requested (%d, the maximum is %d)",
			identity.ErrInvalid, asked, most)
	}
	return cmp.Or(int(asked), standard), nil
}
