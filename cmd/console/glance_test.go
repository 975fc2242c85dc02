package console

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
)

func wantTexts(t *testing.T, got string, texts ...string) {
	t.Helper()
	for _, want := range texts {
		if !strings.Contains(got, want) {
			t.Errorf("no %q in\n%s", want, got)
		}
	}
}

func TestOverviewGroupsAndCharts(t *testing.T) {
	withRig(t, func(r *rig) {
		finding := func(severity, where, what string) *adminv1.Finding {
			return &adminv1.Finding{Severity: severity, Check: "entries", Where: where, What: what}
		}
		r.member.set("Examine", &adminv1.ExamineResponse{Findings: []*adminv1.Finding{
			finding("warning", "entry A", "no agent has unix:uid:1"),
			finding("notice", "entry B", "no agent has unix:uid:2"), finding("notice", "entry C", "it has expired"),
			finding("notice", "entry D", "no agent has agent:kind:kube"),
		}})
		denied := func(agent, from string, n uint64) *adminv1.Event {
			return &adminv1.Event{Action: "connect", Who: agent, Subjects: []string{from, "api"}, Count: n}
		}
		unmatched := identity.NoEntryError([]identity.Selector{"k8s:ns:shop", "k8s:pod-name:web-0"}).Error()
		r.member.set("ListEvents", &adminv1.ListEventsResponse{Events: []*adminv1.Event{
			denied("node-1", "web", 0), denied("node-1", "batch", 2), denied("node-2", "web", 40),
			{Action: "issue.x509", Reason: unmatched, RequestId: "R-1"},
		}})
		r.member.set("GetActivity", &adminv1.Activity{Workloads: 1234,
			Minutes: []*adminv1.Activity_Minute{{Issued: 1}, {}, {Issued: 9999, Refused: 3}}})
		r.enter()
		body := r.expect(200, "1,234", r.base+"overview?wait=1")
		wantTexts(t, body, "10,000", `x="0" y="46" width="4" height="2"`, `x="10" y="0" width="4" height="48"`,
			"41 times", "2 times", "pod shop/web-0", "explain?request=R-1", "entry D")
		if strings.Count(body, "1 more like this") != 1 || strings.Count(body, "<code>connect") != 2 {
			t.Error(body)
		}
	})
}

func TestFirstCardShowsAMemberThatIsDown(t *testing.T) {
	cluster := func(up bool) *adminv1.ClusterStatusResponse {
		return &adminv1.ClusterStatusResponse{Members: []*adminv1.ClusterStatusResponse_Member{
			{Id: "m1", Healthy: true}, {Id: "m2", Healthy: up, UnhealthyBecause: "it cannot be reached"},
		}}
	}
	for _, c := range []struct {
		answer any
		want   string
		alarms bool
	}{
		{cluster(true), "2 of 2", false},
		{cluster(false), "m2</bdi> is unhealthy:</strong> it cannot be reached", true},
		{status.Error(codes.DeadlineExceeded, "late"), "is unknown", true},
		{status.Error(codes.PermissionDenied, "no role"), "is unknown", true}, // a role in a scope may ask
	} {
		withRig(t, func(r *rig) {
			r.member.set("Status", &adminv1.StatusResponse{MemberId: "m1", LeaderId: "m1", Issuing: true})
			r.member.set("ClusterStatus", c.answer)
			r.enter()
			_, card, _ := strings.Cut(r.expect(200, "", r.base+"overview?wait=1"), `id="overview-status"`)
			card, _, _ = strings.Cut(card, "</section>")
			if !strings.Contains(card, c.want) || strings.Contains(card, `class="note`) != c.alarms {
				t.Errorf("want %q, and an alarm: %t; got %s", c.want, c.alarms, card)
			}
		})
	}
}

func TestUnusedIsSaidOnlyIfAllMembersAnswer(t *testing.T) {
	for _, gaps := range [][]string{nil, {"member m2 is silent"}} {
		p := pageViewer(t)(func(_ string, _, res proto.Message) error {
			switch res := res.(type) {
			case *adminv1.ListEntriesResponse:
				res.Entries = []*adminv1.Entry{{Id: "A", SpiffeId: serviceID(2)}, {Id: "B", SpiffeId: serviceID(1)}}
			case *adminv1.CountHoldersResponse:
				res.Workloads, res.Gaps = []uint64{3, 0}, gaps
			}
			return nil
		}, "entries")
		wantTexts(t, p.text(), serviceID(2)+" 3 SVIDs held")
		if unused := p.with("class", "unused"); len(unused) != 1-len(gaps) {
			t.Errorf("with the gaps %q: %s", gaps, p.text())
		}
	}
}

func TestUnknownAgentNamesTheSilentMember(t *testing.T) {
	p := pageViewer(t)(func(_ string, _, res proto.Message) error {
		if res, ok := res.(*adminv1.ListAgentsResponse); ok {
			res.Agents = []*adminv1.Agent{{Id: serviceID(1), State: "unknown", SilentMembers: []string{"m2"}}}
		}
		return nil
	}, "agents")
	wantTexts(t, p.text(), "no answer from m2")
}

func TestServicesShowRateSuccessAndLatency(t *testing.T) {
	ok := identity.Traffic{Count: 3600, First: time.Now().Add(-2 * time.Hour), Flow: identity.Flow{
		Kind: identity.TrafficRequest, From: serviceID(1), To: serviceID(2), Port: 80, Method: "GET", Path: "/orders",
		Rule: "RULE",
	}}
	for i := range 100 {
		ok.Responses.Observe(7*time.Millisecond, i < 5)
	}
	got := pageViewer(t)(func(_ string, _, res proto.Message) error {
		switch res := res.(type) {
		case *adminv1.ListTrafficResponse:
			res.Traffic = []*meshv1.Traffic{api.TrafficToWire(&ok), {
				Kind: "request", From: serviceID(1), To: serviceID(2), Port: 80, Method: "DELETE", Path: "/admin",
				Denied: true, Count: 120, First: timestamppb.Now(),
			}}
		case *adminv1.ListIntentionsResponse:
			res.Intentions = []*meshv1.Intention{{
				Id: "RULE", Action: "allow", From: serviceID(1), To: serviceID(2), Ports: []uint32{80},
				Http: []*meshv1.HTTPMatch{{Method: "GET", Path: "/orders"}},
			}}
		}
		return nil
	}, "services").text()
	wantTexts(t, got, "95 % 1.0/s7.5 ms", "– 120", "DELETE /admin port 80", "GET /orders port 80", "denyin part",
		"allow GET /orders from /s0001 to /s0002 on port 80")
	if strings.Contains(got, "RULE") {
		t.Error(got)
	}
}

func TestAgentListsItsWorkloads(t *testing.T) {
	got := pageViewer(t)(func(_ string, _, res proto.Message) error {
		if res, ok := res.(*adminv1.ListWorkloadsResponse); ok {
			res.Total, res.Workloads = 3, []*adminv1.ListWorkloadsResponse_Workload{
				{Selectors: []string{"unix:path:/bin/app", "unix:uid:7"}},
				{
					Selectors: []string{"k8s:ns:shop", "k8s:pod-name:web-0"}, SpiffeIds: []string{serviceID(1)},
					Entries: []string{identity.DefaultEntryID("main")},
				},
			}
		}
		return nil
	}, "agent?id=a")
	wantTexts(t, got.text(), "app of uid 7", "denied Explain", "pod shop/web-0", serviceID(1), "default")
	wantTexts(t, got.raw, "explain?selector=unix%3Apath%3A%2Fbin%2Fapp&amp;selector=unix%3Auid%3A7", "skip=2")
}

func TestRateIsNotExtrapolated(t *testing.T) {
	for period, want := range map[time.Duration]string{
		time.Minute: "3.0/min", 5 * time.Minute: "3 in 5 min", time.Hour: "3.0/h",
	} {
		if got := (&serviceRow{Period: period}).Rate(3); got != want {
			t.Errorf("three calls in %v read as %q, want %q", period, got, want)
		}
	}
}

func TestRolesMentionAdminsFromEntries(t *testing.T) {
	empty := func(string, proto.Message, proto.Message) error { return nil }
	wantTexts(t, pageViewer(t)(empty, "teams").text(), "get their role from an entry")
}

func TestAgentSaysSinceWhenItIsDisconnected(t *testing.T) {
	view := pageViewer(t)
	for want, at := range map[string]*timestamppb.Timestamp{"Disconnected": timestamppb.Now(), "Last seen": nil} {
		wantTexts(t, view(func(_ string, _, res proto.Message) error {
			if agent, ok := res.(*adminv1.Agent); ok {
				agent.Id, agent.State, agent.DisconnectedAt = "a", "away", at
			}
			return nil
		}, "agent?id=a").text(), want)
	}
}

func TestNameWithoutAValueShowsItsPolicies(t *testing.T) {
	api := func(_ string, req, res proto.Message) error {
		switch res := res.(type) {
		case *adminv1.ShowSecretResponse:
			if name := req.(*adminv1.SecretRequest).Name; name != "shop/gone" {
				t.Errorf("asked for the versions of %s, which the member rejects", name)
			}
			return status.Error(codes.NotFound, "there is no such secret")
		case *adminv1.ListSecretPoliciesResponse:
			res.Policies = []*adminv1.SecretPolicy{{Id: serviceID(1), Can: []string{"read"}}}
		}
		return nil
	}
	for name, want := range map[string]string{
		"database/shop": "is reserved", "transit/shop": "is reserved", "shop/gone": "No secret with this name",
	} {
		wantTexts(t, pageViewer(t)(api, link("secret", "name", name)).text(), serviceID(1), want)
	}
}

// A scoped reader gets an empty list of policies for another team's database, and no error.
func TestEmptyListOfPoliciesDoesNotRuleOutReaders(t *testing.T) {
	nothing := func(string, proto.Message, proto.Message) error { return nil }
	for name, isCertain := range map[string]bool{"database/payroll": false, "shop/key": true} {
		got := pageViewer(t)(nothing, link("secret", "name", name)).text()
		if strings.Contains(got, "no workload may read it") != isCertain {
			t.Errorf("the page of %s says %s, want that nobody may read it: %t", name, got, isCertain)
		}
	}
}

func TestEmptyFormAsksNothing(t *testing.T) {
	for address, asks := range map[string]bool{"explain": false, "explain?pod=+": false, "explain?pod=shop/web": true} {
		got := pageViewer(t)(func(string, proto.Message, proto.Message) error {
			return status.Error(codes.NotFound, "there is no such workload")
		}, address).text()
		if strings.Contains(got, "Not found") != asks || strings.Contains(got, "Enter a pod") == asks {
			t.Errorf("%s says %s, want a call to the member: %t", address, got, asks)
		}
	}
}
