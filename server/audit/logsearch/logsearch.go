// Package logsearch searches the audit logs of all members on behalf of a service. people.go finds people by the names
// that their logins were recorded with.
package logsearch

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/calls/peers"
)

// Brief limits a search that holds up something more urgent. It is longer than a search waits for a silent member.
const Brief = 8 * time.Second

const outOfTime = "the search of the audit log timed out. Use a longer --timeout"

// Logs are the audit logs of a cluster. All fields are required.
type Logs struct {
	TrustDomain spiffeid.TrustDomain
	Now         func() time.Time
	// Query is export.Service.QueryCluster.
	Query func(*adminv1.AuditQuery, grpc.ServerStreamingServer[adminv1.ClusterRecords]) error
	// KnownGaps is export.Service.KnownGaps.
	KnownGaps func(since time.Time) []string
	// HasLogins reports whether people can log in.
	HasLogins func() bool
}

// Missing describes the records since a time that no present member has, such as those of a removed member. A service
// that asks the members by itself, and not through Search, must add this to its answer. Nil Logs miss nothing.
func (l *Logs) Missing(since time.Time) []string {
	if l == nil {
		return nil
	}
	return l.KnownGaps(since)
}

// searchKey marks the context of a search, and holds its Aliases. The texts of a search are never names of people.
type searchKey struct{}

// InSearch reports whether a query comes from Search.
func InSearch(ctx context.Context) bool { return ctx.Value(searchKey{}) != nil }

// Search is SearchWithin with the limit Brief and no further texts.
func (l *Logs) Search(ctx context.Context, each func(*audit.Record), queries ...*adminv1.AuditQuery) (gaps []string) {
	return l.SearchWithin(ctx, Brief, Aliases{}, each, queries...)
}

// SearchWithin runs the queries concurrently, and calls each, one at a time, with the records that match and have a
// subject. It ends after the limit or before the deadline, and says what may be missing. The texts in also may match in
// place of each query's own, which costs less than a query for each, because every query is a pass over the logs.
func (l *Logs) SearchWithin(ctx context.Context, limit time.Duration, also Aliases, each func(*audit.Record),
	queries ...*adminv1.AuditQuery) (gaps []string) {
	ctx, cancel := peers.WithinDeadline(context.WithValue(ctx, searchKey{}, also), limit)
	defer cancel()
	found := &results{ctx: ctx, each: each}
	var running sync.WaitGroup
	for _, q := range queries {
		running.Go(func() {
			switch err := l.Query(q, found); {
			case err != nil && ctx.Err() != nil:
				found.add(nil, outOfTime)
			case err != nil:
				found.add(nil, fmt.Sprintf("the audit log cannot be searched: %v", err))
			}
		})
	}
	running.Wait()
	slices.Sort(found.gaps)
	return slices.Compact(found.gaps)
}

// TimedOut reports whether one of the gaps says that a search has run out of time.
func TimedOut(gaps []string) bool { return slices.Contains(gaps, outOfTime) }

// keptKey marks the context of OfKeptLogs.
type keptKey struct{}

// OfKeptLogs returns a context in which a member with audit.file.off is no gap of a search.
func OfKeptLogs(ctx context.Context) context.Context { return context.WithValue(ctx, keptKey{}, true) }

// WantsOnlyKeptLogs reports whether a context comes from OfKeptLogs.
func WantsOnlyKeptLogs(ctx context.Context) bool { return ctx.Value(keptKey{}) != nil }

// results takes the place of a client's stream. A query uses only Context and Send.
type results struct {
	grpc.ServerStream
	ctx context.Context

	mu   sync.Mutex
	each func(*audit.Record)
	gaps []string
}

func (r *results) Context() context.Context { return r.ctx }

func (r *results) Send(part *adminv1.ClusterRecords) error {
	r.add(part.Lines, part.Warnings...)
	return nil
}

func (r *results) add(lines []string, gaps ...string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.gaps = append(r.gaps, gaps...)
	for _, line := range lines {
		if e, err := audit.Parse([]byte(line)); err == nil && len(e.Subjects) > 0 { // a warning names damaged lines
			r.each(e)
		}
	}
}
