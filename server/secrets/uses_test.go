package secrets

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/mesh/intentions"
	"countersign.io/countersign/server/servertest"
)

func TestUsesAddUpAndNameTheirGaps(t *testing.T) {
	m := servertest.NewMember(t)
	m.Cluster.Members = func() []peers.MemberStatus { return []peers.MemberStatus{{ID: "m1"}, {ID: "m2"}} }
	log := []audit.Event{
		{Subjects: []string{"a", "web"}, Who: audit.Who{Kind: "agent", ID: "node"}},
		{Subjects: []string{"ab", "web"}},
		{Subjects: []string{"a"}, Who: audit.Who{Kind: "operator", UID: "0"}},
		{Subjects: []string{"a", "web"}, Who: audit.Who{Kind: "agent", ID: "node"}},
	}
	s := New(Config{
		Self: m.Self, State: m.State, Cluster: m.Cluster.View(),
		AddHolders: func(context.Context, string, time.Time, bool, *adminv1.ListSecretUsesResponse) error {
			return nil
		},
		Logs: &logsearch.Logs{KnownGaps: func(time.Time) []string { return []string{"member m0: removed"} }},
		ScanLog: func(_ context.Context, q intentions.Scan) ([]string, *memberv1.LogPosition) { // one record a turn
			i := q.After.GetSequence()
			if int(i) == len(log) {
				return []string{"damaged"}, nil
			}
			log[i].Time, log[i].Details = time.Unix(int64(i+1), 0), audit.Details{versionDetail(3)}
			q.Each(&audit.Record{Event: log[i]})
			return nil, &memberv1.LogPosition{Sequence: i + 1}
		},
	})
	resp, err := s.ListSecretUses(t.Context(), &adminv1.ListSecretUsesRequest{Name: "a", Since: durationpb.New(1)})
	m.State.Must(err)
	var got []string
	for _, u := range resp.Uses {
		got = append(got, fmt.Sprintf("%s by %s: v%d x%d %d-%d",
			u.Reader, u.Via, u.Version, u.Count, u.First.Seconds, u.Last.Seconds))
	}
	if want := []string{
		"web by node: v3 x2 1-4", "uid 0 by operator: v3 x1 3-3",
		"member m0: removed", "member m1: damaged", "member m2 (no answer): the reads that it served are missing",
	}; !slices.Equal(append(got, resp.Gaps...), want) {
		t.Errorf("got %q and %q, want %q", got, resp.Gaps, want)
	}
	if _, err := s.ListSecretUses(t.Context(), &adminv1.ListSecretUsesRequest{Name: "a"}); err == nil {
		t.Error("a question without a period is answered")
	}
}

func TestTallyIsBounded(t *testing.T) {
	var all tally
	for i := range uint64(3000) {
		all.add(&adminv1.SecretUse{Reader: string(make([]byte, 2048)), Version: i, Count: 1})
	}
	if uses, gaps := all.result(); len(uses) > tallyBytes/2048 || len(gaps) != 1 {
		t.Errorf("%d uses, gaps %q", len(uses), gaps)
	}
}

// An agent that gets no answer sends its report again, perhaps to another member.
func TestRereadsCountOnceAcrossMembers(t *testing.T) {
	all := newCollection()
	reread := func(agent, report string, count uint64) audit.Event {
		e := audit.RereadEvent(identity.Traffic{
			Flow:  identity.Flow{Kind: identity.TrafficReread, To: "web", Secret: "a", Version: 3},
			Count: count, First: time.Unix(5, 0), Last: time.Unix(int64(5+count), 0),
		})
		e.Who, e.Time = audit.Who{Kind: "agent", ID: agent}, time.Unix(1000, 0)
		e.Details = append(e.Details, audit.Detail{Key: audit.ReportKey, Value: report})
		return e
	}
	first := audit.Event{
		Action: audit.ReadSecret, Subjects: []string{"a", "web"}, Who: audit.Who{Kind: "agent", ID: "node"},
		Details: audit.Details{versionDetail(3)}, Time: time.Unix(1, 0),
	}
	for _, log := range [][]audit.Event{
		append(slices.Repeat([]audit.Event{reread("node", "r-1", 10)}, rereadsPerPart+1), first),
		{reread("node", "r-1", 10), reread("node", "s-1", 100), reread("other", "r-1", 7)},
	} {
		s := New(Config{
			Self: servertest.NewMember(t).Self,
			ScanLog: func(_ context.Context, q intentions.Scan) ([]string, *memberv1.LogPosition) {
				for _, e := range log {
					q.Each(&audit.Record{Event: e})
				}
				return nil, nil
			},
		})
		of := &adminv1.ListSecretUsesRequest{Name: "a", Since: durationpb.New(time.Hour)}
		err := s.SeenReads(&memberv1.SeenReadsRequest{Of: of},
			peers.LocalStream(t.Context(), func(part *readsPart) error { all.add(part); return nil }))
		if err != nil {
			t.Fatal(err)
		}
	}
	uses, _ := all.result()
	var got []string
	for _, u := range uses {
		got = append(got, fmt.Sprintf("%s v%d x%d %d-%d", u.Via, u.Version, u.Count, u.First.Seconds, u.Last.Seconds))
	}
	if want := []string{"node v3 x111 1-105", "other v3 x7 5-12"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestRereadsDisplaceNoRead(t *testing.T) {
	all := newCollection()
	for i := range uint64(3000) {
		flood := &adminv1.SecretUse{Reader: string(make([]byte, 2048)), Version: i, Count: 1}
		all.add(&readsPart{Uses: []*adminv1.SecretUse{flood}, Reports: []string{fmt.Sprint(i)}})
	}
	read := &adminv1.SecretUse{Reader: string(make([]byte, 2047)), Count: 1}
	all.add(&readsPart{Uses: []*adminv1.SecretUse{read}})
	if uses, gaps := all.result(); !slices.Contains(uses, read) || len(uses) > tallyBytes/2048 || len(gaps) != 1 {
		t.Errorf("%d uses, gaps %q", len(uses), gaps)
	}
}
