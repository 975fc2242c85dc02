package revocations

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
)

const (
	searchTD = "spiffe://example.org"
	day      = 24 * time.Hour
)

// logsWith returns logs that answer each query with the events that it selects.
func logsWith(events []audit.Event) *logsearch.Logs {
	logs := &logsearch.Logs{}
	logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
		f := audit.Filter{
			Since: api.TimeFromWire(q.Since), Until: api.TimeFromWire(q.Until), Who: q.Who, Subject: q.Subject,
		}
		for _, a := range q.Actions {
			f.Actions = append(f.Actions, audit.Action(a))
		}
		logs.Aliases(out.Context(), q.Who, q.Subject).AddTo(&f)

		found := &adminv1.ClusterRecords{}
		for _, e := range events {
			r := &audit.Record{Seq: 1, Member: "m1", Event: e}
			r.Outcome = audit.OK
			if f.Match(r) {
				found.Lines = append(found.Lines, r.Line())
			}
		}
		return out.Send(found)
	}
	return logs
}

func TestExposureCoversEveryIDOfTheHolders(t *testing.T) {
	r := &revocation.Record{ID: searchTD + "/web", Revision: 5, CreatedAt: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)}
	agent, client := audit.Who{Kind: "agent", ID: searchTD + "/countersign/agent/a"}, audit.Who{Kind: "workload"}
	ours, stranger := []string{"k8s:pod-uid:1"}, []string{"k8s:pod-uid:10"}

	for _, otherIDs := range []int{1, 2, maxTexts + 1} {
		var events []audit.Event
		add := func(ago time.Duration, action audit.Action, who audit.Who, workload []string, subjects ...string) {
			events = append(events, audit.Event{
				Time: r.CreatedAt.Add(-ago), Action: action, Who: who, Workload: workload, Subjects: subjects,
			})
		}
		var last string
		for i := range otherIDs {
			last = fmt.Sprintf("%s/other-%02d", searchTD, i)
			add(time.Hour, audit.IssueX509, agent, ours, last)
		}
		add(time.Hour, audit.IssueX509, agent, stranger, searchTD+"/stranger")
		add(time.Hour, audit.MintX509, audit.Who{Kind: "admin", ID: r.ID}, nil, searchTD+"/stranger")

		var want []string
		for _, ago := range []time.Duration{time.Minute, 30 * day} {
			name := func(how string) string { return fmt.Sprint(how, "/", ago) }
			add(ago, audit.ReadSecret, client, nil, name("by-the-id"), r.ID)
			add(ago, audit.ReadSecret, agent, ours, name("by-the-pod"), searchTD+"/former")
			add(ago, audit.ReadSecret, client, nil, name("by-another-id"), last)
			want = append(want, name("by-the-id"), name("by-the-pod"), name("by-another-id"))

			add(ago, audit.ReadSecret, agent, stranger, name("by-another-pod"), last)
			add(ago, audit.ReadSecret, client, nil, name("by-a-stranger"), searchTD+"/stranger")
		}
		slices.Sort(want)

		h := &history{}
		h.workloads.add(&audit.Record{Workload: ours})
		got := New(Config{Logs: logsWith(events)}).exposure(t.Context(), r, h)
		if !slices.Equal(got.secrets, want) || len(got.ids) != otherIDs {
			t.Errorf("secrets = %q and other IDs = %q, want %q and %d IDs", got.secrets, got.ids, want, otherIDs)
		}
	}
}

func TestSiblingsOfAChosenKeyReachBack(t *testing.T) {
	r := &revocation.Record{ID: searchTD + "/web", CreatedAt: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)}
	signed := func(serial string, ago time.Duration, action audit.Action, workload ...string) audit.Event {
		return audit.Event{
			Time: r.CreatedAt.Add(-ago), Action: action, Serial: serial, Workload: workload, Subjects: []string{r.ID},
		}
	}
	events := []audit.Event{
		signed("earlier mint", day-time.Second, audit.MintX509),
		signed("earlier order", 7*day-time.Second, audit.IssueX509, acmeAccount+"other"),
		signed("later mint", time.Minute, audit.MintX509),
		signed("later order", time.Minute, audit.IssueX509, acmeAccount+"other"),
		signed("expired mint", 2*day, audit.MintX509),
		signed("expired order", 8*day, audit.IssueX509, acmeAccount+"other"),
	}
	for _, c := range []struct {
		leaked audit.Event
		want   []string
	}{
		{signed("", time.Hour, audit.MintX509), []string{"earlier mint", "earlier order", "later mint", "later order"}},
		{
			signed("", time.Hour, audit.IssueX509, acmeAccount+"own"),
			[]string{"earlier mint", "earlier order", "later mint", "later order"},
		},
		{signed("", time.Hour, audit.IssueX509, "unix:uid:7"), []string{"later mint"}},
	} {
		h := &history{}
		h.leaked.add(&audit.Record{Event: c.leaked})
		h.workloads.add(&audit.Record{Event: c.leaked})

		var got []string
		queries, also := siblingQueries(r, h)
		keep := func(e *audit.Record) { got = append(got, e.Serial) }
		logsWith(events).SearchWithin(t.Context(), day, also, keep, queries...)
		slices.Sort(got)
		if !slices.Equal(got, c.want) {
			t.Errorf("for %s by %q, the search reads %q, want %q", c.leaked.Action, c.leaked.Workload, got, c.want)
		}
	}
}

func TestExposureGoesByRevisionAndNotByTheClock(t *testing.T) {
	r := &revocation.Record{ID: searchTD + "/web", Revision: 5, CreatedAt: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)}
	event := func(name string, action audit.Action, later time.Duration, revision uint64) audit.Event {
		return audit.Event{
			Time: r.CreatedAt.Add(later), Action: action, Subjects: []string{name, r.ID}, Revision: revision,
		}
	}
	logs := logsWith([]audit.Event{
		event("at-a-member-that-is-cut-off", audit.ReadSecret, time.Hour, 4),
		event("reread-before", audit.RereadSecret, time.Minute, 6),
		event("synced-before", "admin.read_for_sync", -time.Hour, 0),

		event("read-afterwards", audit.ReadSecret, -time.Hour, 5),
		event("reread-afterwards", audit.RereadSecret, time.Hour, 0),
		event("synced-afterwards", "admin.read_for_sync", time.Hour, 0),
	})

	got := New(Config{Logs: logs}).exposure(t.Context(), r, &history{}).secrets
	if want := []string{"at-a-member-that-is-cut-off", "reread-before", "synced-before"}; !slices.Equal(got, want) {
		t.Errorf("secrets = %q, want %q", got, want)
	}
}

func TestExposureHasTheReadsByTheIDIfTheLogIsTooLarge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &revocation.Record{ID: searchTD + "/web", Revision: 5, CreatedAt: time.Now()}
		read := func(name, id string) audit.Event {
			return audit.Event{
				Time: r.CreatedAt.Add(-30 * day), Action: audit.ReadSecret, Subjects: []string{name, id}, Revision: 4,
			}
		}
		logs := logsWith([]audit.Event{read("ours", r.ID), read("theirs", r.ID+"-2")})
		answer := logs.Query
		logs.Query = func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
			ctx := out.Context()
			if q.Subject == r.ID && len(logs.Aliases(ctx, q.Who, q.Subject).Subject) == 0 { // the index serves it
				return answer(q, out)
			}
			<-ctx.Done()
			return ctx.Err()
		}

		h := &history{}
		h.workloads.add(&audit.Record{Workload: []string{"k8s:pod-uid:1"}})
		got := New(Config{Logs: logs}).exposure(t.Context(), r, h)
		if !slices.Equal(got.secrets, []string{"ours"}) || !logsearch.TimedOut(got.gaps) {
			t.Errorf("secrets = %q and gaps = %q, want the read by the ID and the timeout", got.secrets, got.gaps)
		}
	})
}

func TestExposureOfAPersonCoversEverySession(t *testing.T) {
	const people = searchTD + "/countersign/person/"
	r := &revocation.Record{ID: people + "ann", People: []string{"company/01"}, Revision: 5, CreatedAt: time.Now()}
	read := func(name, session string) audit.Event {
		return audit.Event{
			Time: r.CreatedAt.Add(-time.Hour), Action: audit.ReadSecret, Subjects: []string{name}, Revision: 4,
			Who: audit.Who{Kind: "admin", ID: people + session},
		}
	}
	logs := logsWith([]audit.Event{
		read("by-name", "company/Ann/02"), read("by-subject", "company/lee/01"), read("other", "company/bob/03"),
	})

	got := New(Config{Logs: logs}).exposure(t.Context(), r, &history{}).secrets
	if want := []string{"by-name", "by-subject"}; !slices.Equal(got, want) {
		t.Errorf("secrets = %q, want %q", got, want)
	}
}
