package recentuse

import (
	"context"
	"fmt"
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

func TestWorkloadStaysTheSameAfterAnUpgrade(t *testing.T) {
	useOf := func(agent string, selectors ...string) Use {
		u, _ := IdentityOf(&audit.Event{Who: audit.Who{Kind: "agent", ID: agent}, Workload: selectors})
		return u
	}

	first := useOf("a", "systemd:unit:session-1.scope", "unix:sha256:1", "unix:uid:1")
	if got := useOf("a", "systemd:unit:session-2.scope", "unix:sha256:2", "unix:uid:1"); got != first {
		t.Errorf("after an upgrade and a new login, the use is %v, want %v", got, first)
	}
	if useOf("b", "unix:uid:1") == first || useOf("a", "unix:uid:2") == first {
		t.Errorf("another machine or user has the use %v too, want another one", first)
	}
}

func TestOneDestinationCannotPushOutAnother(t *testing.T) {
	now := time.Now()
	m := New(Config{Now: func() time.Time { return now }})
	for i := 0; !m.Overflowed(); i++ {
		m.Note(call(fmt.Sprint(web, i), api, now))
	}

	m.Note(call(api, web, now))
	if _, ok := m.Last(Use{Kind: Pair, By: api, Of: web}); !ok {
		t.Error("the call to another destination is not remembered, want it to be")
	}

	now = now.Add(Window + time.Minute)
	m.Note(call(web, api, now))
	if got := m.Successes(Pair); len(got) != 1 || m.Overflowed() {
		t.Errorf("a day later, there are %d successes and overflowed is %t, want 1 and false", len(got), m.Overflowed())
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
