package revocations

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/peers"
)

// siblingState has one revocation, and takes one more.
type siblingState struct {
	slowState
	first     *revocation.Record
	writeTime time.Duration
	writes    atomic.Int32
	second    atomic.Pointer[revocation.Record]
}

func (s *siblingState) Revocation(key string) (*revocation.Record, bool) {
	if r := s.second.Load(); r != nil && r.Key() == key {
		return r, true
	}
	return s.first, key == s.first.Key()
}

func (s *siblingState) Revoke(ctx context.Context, r revocation.Record) (revocation.Record, error) {
	s.writes.Add(1)
	select {
	case <-time.After(s.writeTime):
		s.second.Store(&r)
		return r, nil
	case <-ctx.Done():
		return r, ctx.Err()
	}
}

func (*siblingState) Foreign() []identity.Foreign               { return nil }
func (*siblingState) DownstreamIDs() []string                   { return nil }
func (*siblingState) Downstream(string) (*identity.Entry, bool) { return nil, false }

func TestCompleteSaysInTimeWhatIsLeft(t *testing.T) {
	const timeout, brief = 15 * time.Second, 500 * time.Millisecond
	const left, missed = "a revoked key still works with certificates for " + jobs, "a revoked key may still work"
	for name, c := range map[string]struct {
		writeTime                time.Duration
		largeLog, callerHangsUp  bool
		wantRevoked, wantMissing bool
	}{
		"a small log":            {writeTime: brief, wantRevoked: true},
		"the caller hangs up":    {writeTime: brief, callerHangsUp: true, wantRevoked: true},
		"every search times out": {writeTime: brief, largeLog: true, wantRevoked: true, wantMissing: true},
		"the write hangs":        {writeTime: time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				now := time.Now()
				issued := func(id, serial string) audit.Event {
					return audit.Event{
						Time: now.Add(-time.Minute), NotAfter: now.Add(time.Hour), Action: audit.IssueX509,
						Subjects: []string{id}, Serial: serial, Workload: []string{"k8s:pod-uid:1"}, Revision: 4,
					}
				}
				logs := logsWith([]audit.Event{issued(web, "4f1c9a60d2e87b35"), issued(jobs, "4f1c9a60d2e87b36")})
				answer := logs.Query
				var searches atomic.Int32 // for siblings
				logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
					if q.Who != "" {
						searches.Add(1)
					}
					err := answer(q, out)
					if c.largeLog {
						<-out.Context().Done()
						return out.Context().Err()
					}
					return err
				}

				state := &siblingState{
					writeTime: c.writeTime,
					first: &revocation.Record{
						ID: web, Revision: 5, Cluster: 1, CreatedAt: now, BlockUntil: now.Add(time.Hour),
					},
				}
				state.names = []string{"shop/a", "shop/b"}
				state.policies = secret.NewPolicies(
					secret.Policy{Prefix: "shop/", ID: web, Can: []secret.Capability{secret.Read}})
				s := New(Config{
					Self: peers.Self{Now: time.Now}, State: state, Logs: logs, Holders: &rollout.List{Entries: state},
					Enforcers: func(context.Context, uint64) livesvids.Enforcers { return livesvids.Enforcers{} },
				})

				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				if c.callerHangsUp {
					cancel()
				}
				out := &adminv1.Revocation{Name: web}
				s.complete(ctx, out, nil)

				if rest := timeout - time.Since(now); rest < timeout/10 || out.Report == nil {
					t.Fatalf("%v is left and report = %v, want at least %v and a report", rest, out.Report, timeout/10)
				}
				if revoked := state.second.Load() != nil; revoked != c.wantRevoked || searches.Load() != 1 {
					t.Errorf("revoked = %t after %d searches, want %t after 1", revoked, searches.Load(), c.wantRevoked)
				}
				said := strings.Join(out.Warnings, "\n")
				if strings.Contains(said, left) == c.wantRevoked || strings.Contains(said, missed) != c.wantMissing {
					t.Errorf("warnings = %q, want a sibling left: %t, and an incomplete search: %t",
						said, !c.wantRevoked, c.wantMissing)
				}
				if got := out.Report.ReadableSecrets; slices.Equal(got, state.names) != c.largeLog {
					t.Errorf("readable secrets = %q, want all of them only if a search timed out", got)
				}
			})
		})
	}
}

// A merge of the members' logs waits for the slowest member, so a search that times out may find nothing at all.
func TestSiblingOfASerialNumberBesideIncompleteLogs(t *testing.T) {
	const leaked, sibling, missed = "4f1c9a60d2e87b35", "4f1c9a60d2e87b36", "a revoked key may still work"
	for name, c := range map[string]struct {
		searchTime, retention time.Duration
		wantMissing           bool
	}{
		"a slow member":                      {searchTime: 5 * time.Second},
		"older records were removed":         {retention: 3 * day},
		"records since its issue are absent": {retention: time.Second, wantMissing: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				now := time.Now()
				event := func(id, serial string) audit.Event {
					return audit.Event{
						Time: now.Add(-time.Minute), NotAfter: now.Add(time.Hour), Action: audit.IssueX509,
						Subjects: []string{id}, Serial: serial, Workload: []string{"k8s:pod-uid:1"}, Revision: 4,
					}
				}
				logs := logsWith([]audit.Event{event(web, leaked), event(jobs, sibling)})
				answer := logs.Query
				logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
					select {
					case <-time.After(c.searchTime):
					case <-out.Context().Done():
						return out.Context().Err()
					}
					if c.retention > 0 && now.Sub(q.Since.AsTime()) > c.retention {
						gap := &adminv1.ClusterRecords{Warnings: []string{"member m2: its old records were removed"}}
						if err := out.Send(gap); err != nil {
							return err
						}
					}
					return answer(q, out)
				}

				serial, err := revocation.ParseSerial(leaked)
				if err != nil {
					t.Fatal(err)
				}
				state := &siblingState{first: &revocation.Record{Serial: serial, Revision: 5, CreatedAt: now}}
				state.policies = secret.NewPolicies()
				s := New(Config{
					Self: peers.Self{Now: time.Now}, State: state, Logs: logs, Holders: &rollout.List{Entries: state},
					Enforcers: func(context.Context, uint64) livesvids.Enforcers { return livesvids.Enforcers{} },
				})

				ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
				defer cancel()
				issued, err := s.findHolder(ctx, state.first, false)
				if err != nil {
					t.Fatal(err)
				}
				out := &adminv1.Revocation{Name: leaked}
				s.complete(ctx, out, issued)
				if _, revoked := state.Revocation(sibling); !revoked {
					t.Errorf("the sibling is not revoked, and the warnings are %q", out.Warnings)
				}

				_, shown := s.report(t.Context(), state.first, nil, listSiblings)
				for _, warnings := range [][]string{out.Warnings, shown} {
					if said := strings.Join(warnings, "\n"); strings.Contains(said, missed) != c.wantMissing {
						t.Errorf("warnings = %q, want an incomplete search for siblings: %t", said, c.wantMissing)
					}
				}
			})
		})
	}
}

func TestSearchLastsAsLongAsTheCallerWaits(t *testing.T) {
	const leaked, sibling, missed = "4f1c9a60d2e87b35", "4f1c9a60d2e87b36", "a revoked key may still work"
	for name, c := range map[string]struct {
		timeout, searchTime time.Duration
		wantRevoked         bool
	}{
		"the default timeout": {30 * time.Second, 20 * time.Second, true},
		"a long timeout":      {10 * time.Minute, 5 * time.Minute, true},
		"too short a timeout": {30 * time.Second, 5 * time.Minute, false},
		"no deadline":         {0, 5 * time.Minute, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				now := time.Now()
				event := func(id, serial string) audit.Event {
					return audit.Event{
						Time: now.Add(-time.Minute), NotAfter: now.Add(time.Hour), Action: audit.IssueX509,
						Subjects: []string{id}, Serial: serial, Workload: []string{"k8s:pod-uid:1"}, Revision: 4,
					}
				}
				logs := logsWith([]audit.Event{event(web, leaked), event(jobs, sibling)})
				answer := logs.Query
				logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
					if q.Subject == web { // the index serves it
						return answer(q, out)
					}
					takes := c.searchTime
					if q.Subject != "" { // the search for the secrets reads the whole log
						takes = day
					}
					select {
					case <-time.After(takes):
						return answer(q, out)
					case <-out.Context().Done():
						return out.Context().Err()
					}
				}

				s, state := withBlockOfWeb(logs, now)

				ctx, limit := t.Context(), time.Minute
				if c.timeout > 0 {
					var cancel context.CancelFunc
					ctx, cancel = context.WithTimeout(ctx, c.timeout)
					defer cancel()
					limit = c.timeout
				}
				out := &adminv1.Revocation{Name: web}
				s.complete(ctx, out, nil)

				if took := time.Since(now); took >= limit {
					t.Errorf("the report took %v, want less than %v", took, limit)
				}
				_, revoked := state.Revocation(sibling)
				said := strings.Join(out.Warnings, "\n")
				if revoked != c.wantRevoked || strings.Contains(said, missed) == c.wantRevoked {
					t.Errorf("revoked = %t with the warnings %q, want %t, and otherwise a warning",
						revoked, said, c.wantRevoked)
				}
			})
		})
	}
}

func TestSearchBeforeTheWriteLeavesTimeForIt(t *testing.T) {
	const timeout = 10 * time.Minute
	endless := func(_ *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
		<-out.Context().Done()
		return out.Context().Err()
	}
	s := New(Config{State: emptyState{}, Logs: &logsearch.Logs{Now: time.Now, Query: endless}})
	serial := func(force bool) func(context.Context) {
		return func(ctx context.Context) {
			_, err := s.findHolder(ctx, &revocation.Record{CreatedAt: time.Now()}, force)
			if (err == nil) != force {
				t.Errorf("with force = %t, got the error %v, want one only without force", force, err)
			}
		}
	}
	person := func(ctx context.Context) {
		s.findPeople(ctx, &revocation.Record{}, &personSearch{name: "ann", depth: promptLogs})
	}

	for name, c := range map[string]struct {
		search      func(context.Context)
		least, most time.Duration
	}{
		"a serial number, which must be found": {serial(false), timeout / 2, timeout / 10 * 9},
		"a forced serial number":               {serial(true), time.Second, 16 * time.Second},
		"the first search for a person":        {person, time.Second, 10 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			began := time.Now()
			c.search(ctx)
			if took := time.Since(began); took < c.least || took > c.most {
				t.Errorf("%s: the search took %v, want %v to %v", name, took, c.least, c.most)
			}
		})
	}
}

// A member whose disk hangs holds back the records of all others for five seconds, in every search.
func TestReportOutwaitsASilentMember(t *testing.T) {
	for timeout, want := range map[time.Duration][]string{15 * time.Second: {"shop/a"}, 8 * time.Second: nil} {
		synctest.Test(t, func(t *testing.T) {
			now := time.Now()
			logs := logsWith([]audit.Event{{
				Time: now.Add(-time.Minute), Action: audit.ReadSecret, Subjects: []string{"shop/a", web}, Revision: 4,
			}})
			answer := logs.Query
			logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
				select {
				case <-time.After(5 * time.Second):
					return answer(q, out)
				case <-out.Context().Done():
					return out.Context().Err()
				}
			}
			s, _ := withBlockOfWeb(logs, now)

			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			out, err := s.GetRevocation(ctx, &adminv1.RevocationRequest{Name: web})
			if got := out.GetReport().GetSecrets(); err != nil || ctx.Err() != nil || !slices.Equal(got, want) {
				t.Errorf("within %v: secrets = %q with the errors %v and %v, want %q in time",
					timeout, got, err, ctx.Err(), want)
			}
		})
	}
}

func withBlockOfWeb(logs *logsearch.Logs, now time.Time) (*Service, *siblingState) {
	state := &siblingState{
		writeTime: time.Second,
		first:     &revocation.Record{ID: web, Revision: 5, Cluster: 1, CreatedAt: now, BlockUntil: now.Add(time.Hour)},
	}
	state.policies = secret.NewPolicies()
	return New(Config{
		Self: peers.Self{Now: time.Now}, State: state, Logs: logs, Holders: &rollout.List{Entries: state},
		Enforcers: func(context.Context, uint64) livesvids.Enforcers { return livesvids.Enforcers{} },
	}), state
}

func TestWorkEndsSoonAfterTheCallerHangsUp(t *testing.T) {
	const leaked, sibling, waits = "4f1c9a60d2e87b35", "4f1c9a60d2e87b36", 5 * time.Minute
	for writeTime, wantRevoked := range map[time.Duration]bool{time.Second: true, day: false} {
		synctest.Test(t, func(t *testing.T) {
			now := time.Now()
			event := func(id, serial string) audit.Event {
				return audit.Event{
					Time: now.Add(-time.Minute), NotAfter: now.Add(time.Hour), Action: audit.IssueX509,
					Subjects: []string{id}, Serial: serial, Workload: []string{"k8s:pod-uid:1"}, Revision: 4,
				}
			}
			logs := logsWith([]audit.Event{event(web, leaked), event(jobs, sibling)})
			answer := logs.Query
			logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
				err := answer(q, out)
				if q.Subject == web { // the index serves it
					return err
				}
				<-out.Context().Done()
				return out.Context().Err()
			}
			s, state := withBlockOfWeb(logs, now)
			state.writeTime = writeTime

			ctx, hangUp := context.WithTimeout(t.Context(), 1000*time.Hour)
			defer hangUp()
			time.AfterFunc(waits, hangUp)
			s.complete(ctx, &adminv1.Revocation{Name: web}, nil)

			if after := time.Since(now) - waits; after <= 0 || after > graceTime {
				t.Errorf("the work ended %v after the caller hung up, want up to %v", after, graceTime)
			}
			if _, revoked := state.Revocation(sibling); revoked != wantRevoked {
				t.Errorf("with a write of %v, revoked = %t, want %t", writeTime, revoked, wantRevoked)
			}
		})
	}
}

// The queries of one search may overlap, and one of them may read for much longer than the others.
func TestSiblingIsRevokedOnceAndAsSoonAsItIsFound(t *testing.T) {
	const leaked, sibling = "4f1c9a60d2e87b35", "4f1c9a60d2e87b36"
	for action, wantWrites := range map[siblingAction]int32{revokeSiblings: 1, listSiblings: 0} {
		synctest.Test(t, func(t *testing.T) {
			now := time.Now()
			event := func(id, serial string) audit.Event {
				return audit.Event{
					Time: now.Add(-time.Minute), NotAfter: now.Add(time.Hour), Action: audit.IssueX509,
					Subjects: []string{id}, Serial: serial, Workload: []string{"k8s:pod-uid:1"}, Revision: 4,
				}
			}
			logs := logsWith([]audit.Event{event(web, leaked), event(jobs, sibling), event(jobs, sibling)})
			answer := logs.Query
			logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
				if !slices.Equal(q.Actions, []string{string(audit.MintX509)}) {
					return answer(q, out)
				}
				<-out.Context().Done()
				return out.Context().Err()
			}
			s, state := withBlockOfWeb(logs, now)

			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
			defer cancel()
			var revokedEarly atomic.Bool
			time.AfterFunc(2*state.writeTime, func() { revokedEarly.Store(state.second.Load() != nil) })
			s.report(ctx, state.first, nil, action)

			writes, early := state.writes.Load(), revokedEarly.Load()
			if writes != wantWrites || early != (wantWrites > 0) {
				t.Errorf("writes = %d, and revoked during the search = %t; want %d, all during the search",
					writes, early, wantWrites)
			}
		})
	}
}
