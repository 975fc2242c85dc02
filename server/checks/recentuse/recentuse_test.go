package recentuse

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

const web, api = "spiffe://example.org/web", "spiffe://example.org/api"

func call(from, to string, at time.Time) *audit.Event {
	flow := identity.Flow{Kind: identity.TrafficConnection, From: from, To: to, Port: 80, Rule: "allow"}
	return new(audit.ConnectEvent(identity.Traffic{Flow: flow, Count: 1, First: at, Last: at}))
}

func TestWhichEventsAreSuccesses(t *testing.T) {
	now := time.Now()
	denied, parsed := call(web, api, now), call(web, api, now)
	denied.Outcome = audit.Refused
	parsed.Details = append(parsed.Details, audit.Detail{Key: "parsed", Value: "true"})
	read := func(who string) *audit.Event {
		return &audit.Event{
			Action: audit.ReadSecret, Outcome: audit.OK, Who: audit.Who{Kind: who}, Subjects: []string{"key", web},
		}
	}

	for name, c := range map[string]struct {
		event *audit.Event
		kind  Kind
		want  int
	}{
		"a connection":        {call(web, api, now), Connection, 1},
		"a denial":            {denied, Pair, 0},
		"a parsed connection": {parsed, Pair, 0},
		"a folded caller":     {call(identity.Folded, api, now), Pair, 0},
		"an old connection":   {call(web, api, now.Add(-Window-time.Second)), Connection, 0},
		"a workload's read":   {read("agent"), Secret, 1},
		"an admin's read":     {read("admin"), Secret, 0},
	} {
		m := New(Config{Now: func() time.Time { return now }})
		m.Note(c.event)
		if got := m.Successes(c.kind); len(got) != c.want {
			t.Errorf("%s: the successes are %v, want %d", name, got, c.want)
		}
	}
}

func TestWhichWorkloadsShareASuccess(t *testing.T) {
	const pod = "k8s:cluster:c k8s:ns:shop "
	for _, c := range []struct {
		first, second string // the agent, and then the selectors
		want          bool
	}{
		{"a systemd:unit:1.scope unix:sha256:1 unix:uid:1", "a systemd:unit:2.scope unix:sha256:2 unix:uid:1", true},
		{"a systemd:unit:w.service unix:path:/1 unix:uid:1", "a systemd:unit:w.service unix:path:/2 unix:uid:1", true},
		{"a systemd:unit:w.service unix:path:/1 unix:uid:1", "a systemd:unit:x.service unix:path:/1 unix:uid:1", true},
		{"a " + pod + "k8s:pod-name:1 k8s:sa:web", "b " + pod + "k8s:pod-name:2 k8s:sa:web", true},
		{"a " + pod + "k8s:pod-name:1 k8s:sa:web", "a " + pod + "k8s:pod-name:1 k8s:sa:api", false},
		{"a unix:path:/1 unix:uid:1", "a unix:path:/2 unix:uid:1", false},
		{"a unix:path:/1 unix:uid:1", "a unix:path:/1 unix:uid:2", false},
		{"a unix:uid:1", "b unix:uid:1", false},
	} {
		usesOf := func(text string) []Use {
			var words []identity.Selector
			for word := range strings.FieldsSeq(text) {
				words = append(words, identity.Selector(word))
			}
			return IdentitiesOf(words[1:], string(words[0]), "")
		}
		first := usesOf(c.first)
		got := slices.ContainsFunc(usesOf(c.second), func(u Use) bool { return slices.Contains(first, u) })
		if got != c.want {
			t.Errorf("%q and %q share a success: %t, want %t", c.first, c.second, got, c.want)
		}
	}
}

func TestFullMemoryDropsSuccessesOfTheIdentityThatHasMost(t *testing.T) {
	const job = "spiffe://example.org/job"
	now := time.Now()
	m := New(Config{Now: func() time.Time { return now }})
	issue := func(agent, id string, uid int) Use {
		now = now.Add(time.Millisecond)
		user := fmt.Sprint("unix:uid:", uid)
		m.Note(&audit.Event{
			Action: audit.IssueX509, Outcome: audit.OK, Who: audit.Who{Kind: "agent", ID: agent},
			Subjects: []string{id}, Workload: []string{user},
		})
		return Use{Kind: Identity, By: user, Of: agent, Detail: string(audit.IssueX509)}
	}

	kept := []Use{issue("busy", web, 1), issue("quiet", job, 1)}
	oldestJob := issue("busy", job, 2)
	for uid := 10; len(m.Crowded()) == 0; uid++ {
		issue("busy", job, uid)
	}
	for _, u := range append(kept, issue("busy", api, 3)) {
		if _, ok := m.Last(u); !ok {
			t.Errorf("%v is not remembered, want it to be", u)
		}
	}
	if _, ok := m.Last(oldestJob); ok || !slices.Equal(m.Crowded(), []string{job}) {
		t.Errorf("the oldest job is known: %t, and %q have lost successes; want false and the job", ok, m.Crowded())
	}

	now = now.Add(Window + time.Minute)
	issue("busy", web, 4)
	if got := m.Successes(Identity); len(got) != 1 || len(m.Crowded()) > 0 {
		t.Errorf("a day later, there are %d successes and %q are crowded, want 1 and none", len(got), m.Crowded())
	}
}

func TestLogIsReadOnlyWhenItIsNeeded(t *testing.T) {
	now, reading, proceed := time.Now(), make(chan struct{}), make(chan struct{})
	m := New(Config{
		Now: func() time.Time { return now },
		ReadLog: func(_ context.Context, _ audit.Filter, each func(*audit.Record)) []string {
			close(reading)
			<-proceed
			each(&audit.Record{Event: *call(web, api, now.Add(-time.Hour))})
			return []string{"a gap"}
		},
	})

	ended, cancel := context.WithCancel(t.Context())
	cancel()
	m.Run(ended) // it would block if it read the log

	m.Note(call(web, api, now))
	go m.Run(t.Context())
	if m.Recall(ended) {
		t.Error("Recall returned true before the log was read, want false")
	}
	<-reading
	close(proceed)

	if !m.Recall(t.Context()) || len(m.LogGaps()) != 1 {
		t.Errorf("the gaps are %q, want the log to be read, with one gap", m.LogGaps())
	}
	if s, _ := m.Last(Use{Kind: Pair, By: web, Of: api}); now.Sub(s.Allowed) > time.Second {
		t.Errorf("the last success is at %v, want the older record not to replace that of %v", s.Allowed, now)
	}
}
