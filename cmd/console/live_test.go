package console

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func changed(k kind) *adminv1.Changes { return &adminv1.Changes{Kinds: []string{string(k)}} }

func refusal(reason string) *adminv1.ListEventsResponse {
	return &adminv1.ListEventsResponse{Events: []*adminv1.Event{{Reason: reason}}}
}

func TestPartsFailAlone(t *testing.T) {
	withRig(t, func(r *rig) {
		r.member.set("Status", &adminv1.StatusResponse{TrustDomain: "example.org"})
		r.member.set("Examine", status.Error(codes.PermissionDenied, "it needs the role reader"))
		r.member.set("ClusterStatus", status.Error(codes.Unavailable, "down"))
		r.member.set("ListLaggingAgents", status.Error(codes.Unimplemented, "unknown"))
		r.member.set("ListEvents", make(chan any))
		r.enter()
		body := r.expect(200, "example.org", r.base+"overview?wait=1")
		for _, want := range []string{"needs the role reader", "cannot answer", "too old", "did not answer in time"} {
			if !strings.Contains(body, want) {
				t.Errorf("no %q in\n%s", want, body)
			}
		}
		if strings.Contains(body, "noscript") || strings.Contains(body, "Healthy:") {
			t.Error(body)
		}
	})
}

func TestSlowPartArrivesLater(t *testing.T) {
	withRig(t, func(r *rig) {
		slow, start := make(chan any), time.Now()
		r.member.set("Examine", slow)
		body := r.enter()
		if time.Since(start) != firstPaint || strings.Count(body, "aria-busy") != 1 ||
			!strings.Contains(body, "url=overview?wait=1") {
			t.Errorf("after %v:\n%s", time.Since(start), body)
		}
		tab := r.tab("overview")
		slow <- &adminv1.ExamineResponse{Findings: []*adminv1.Finding{{What: "disk is full", Todo: "free space"}}}
		tab.expect("disk is full", "free space", `"live":true`)
		if n := r.member.count("Examine"); n != 1 {
			t.Errorf("%d calls", n)
		}
	})
}

func TestChangesAreCoalesced(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		first, second := r.tab("overview"), r.tab("overview")
		time.Sleep(5 * time.Second)
		quiet := r.member.count("")
		time.Sleep(20 * time.Second)
		if n := r.member.count("") - quiet; n != 0 {
			t.Errorf("%d calls without a change", n)
		}
		for range 60 {
			r.member.changes <- changed(onRefusals)
			time.Sleep(333 * time.Millisecond)
		}
		r.member.set("ListEvents", refusal("the last one"))
		r.member.changes <- changed(onRefusals)
		time.Sleep(maxPause)
		first.expect("the last one")
		second.expect("the last one")
		if n := r.member.count("") - quiet; n > 14 {
			t.Errorf("%d calls for 20 s of changes in two tabs", n)
		}

		first.Close()
		second.Close()
		time.Sleep(linger)
		before := r.member.count("")
		time.Sleep(10 * time.Minute)
		if n := r.member.count("") - before; n != 0 || r.member.streams != 0 {
			t.Errorf("%d calls and %d streams without a tab", n, r.member.streams)
		}
		r.member.set("ListEvents", refusal("while nobody looked"))
		r.tab("overview").expect("while nobody looked")
	})
}

func TestRefusedCallBacksOff(t *testing.T) {
	for _, c := range []struct {
		page, method string
		code         codes.Code
		cure         kind
	}{
		{"overview", "GetActivity", codes.PermissionDenied, onRoles},
		{"explain?pod=shop/web", "ExplainEntries", codes.NotFound, onEntries},
		{"identity?id=x", "DescribeIdentity", codes.InvalidArgument, onSecrets},
		{"secret?name=shop/gone", "ShowSecret", codes.NotFound, onSecrets}, // the part does without this call
	} {
		withRig(t, func(r *rig) {
			r.member.set(c.method, status.Error(c.code, "refused"))
			r.enter()
			r.tab(c.page)
			time.Sleep(timeStep / 2)
			wantCalls := func(want int, when string, during func()) {
				before := r.member.count(c.method)
				during()
				if n := r.member.count(c.method) - before; n != want {
					t.Errorf("%s has called %s %d times %s, want %d", c.page, c.method, n, when, want)
				}
			}

			wantCalls(0, "after changes that cannot alter the answer", func() {
				r.member.changes <- changed(onRefusals)
				r.member.changes <- changed(onAudit)
				r.member.changes <- changed(onAgents)
			})
			wantCalls(6, "in an hour", func() { time.Sleep(time.Hour) }) // after 1, 2, 4, 8, 16 and 32 minutes
			wantCalls(1, "after a change that can", func() {
				r.member.set(c.method, nil)
				r.member.changes <- changed(c.cure)
			})
			wantCalls(3, "in three minutes without a refusal", func() { time.Sleep(3*timeStep + time.Second) })
		})
	}
}

func TestPartsKeepTheirAnswersWhileTheMemberIsLost(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		tab := r.tab("overview")
		time.Sleep(10 * time.Second)
		down := status.Error(codes.Unavailable, "down")
		r.member.set("ClusterStatus", down)
		r.member.changes <- changed(onMembers)
		time.Sleep(maxPause)
		tab.expect("The member cannot answer") // its stream works, so nothing else would say that

		r.member.set("Status", down)
		r.member.set("WatchChanges", down)
		r.member.changes <- down
		time.Sleep(2 * timeStep)
		if got := tab.expect(`"lost":true`); strings.Contains(got, "failure") {
			t.Errorf("a part has lost its last answer:\n%s", got)
		}
	})
}

func TestBrokenStreamIsSaid(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		tab := r.tab("overview")
		down := status.Error(codes.Unavailable, "down")
		time.Sleep(10 * time.Second)
		r.member.changes <- status.Error(codes.Unauthenticated, "the SVID has expired")
		if got := tab.expect(`"live":true`); strings.Contains(got, `"live":false`) {
			t.Errorf("a renewal shows:\n%s", got)
		}
		r.member.set("WatchChanges", down)
		r.member.changes <- down
		tab.expect(`"live":false,"since":"2000-01-01T`, "cannot answer")
		r.member.set("ListEvents", refusal("missed"))
		r.member.set("WatchChanges", nil)
		time.Sleep(maxPause)
		tab.expect(`"live":true`, "missed")

		// A frozen member ends no stream.
		r.member.set("Status", make(chan any))
		r.member.set("WatchChanges", make(chan any))
		time.Sleep(timeStep + 2*r.cfg.Timeout)
		tab.expect(`"live":false`)
	})
}

func TestFrozenMemberIsNotLive(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		tab := r.tab("overview")
		r.member.set("Check", status.Error(codes.Unavailable, "an error is an answer"))
		time.Sleep(30 * time.Second)
		if got := tab.expect(`"live":true`); strings.Contains(got, `"live":false`) {
			t.Errorf("a quiet member counts as frozen:\n%s", got)
		}

		thawed := make(chan any)
		r.member.set("Check", thawed)
		r.member.set("WatchChanges", thawed)
		time.Sleep(10 * time.Second) // not the constants, so that raising them fails this test
		tab.expect(`"live":false`, "did not answer in time")

		close(thawed)
		time.Sleep(maxPause)
		tab.expect(`"live":true`)
	})
}

func TestOldestTabPauses(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		var tabs []*openTab
		for range maxTabs + 1 {
			tabs = append(tabs, r.tab("search"))
		}
		tabs[0].expect("event: paused")
		if got := tabs[1].expect(`"live":true`); strings.Contains(got, "paused") {
			t.Error(got)
		}
		if n := r.member.count("WatchChanges"); n != 1 {
			t.Errorf("%d streams", n)
		}
	})
}

func TestRotationIsLive(t *testing.T) {
	withRig(t, func(r *rig) {
		waitsFor := func(name string) *adminv1.Rotation {
			rotation := &adminv1.Rotation{Kind: "x509", Phase: "activate",
				Gate: &adminv1.Gate{Total: 2, Waiting: []*adminv1.Gate_Waiting{{Name: name}}}}
			r.member.set("GetRotation", &adminv1.RotationList{Rotations: []*adminv1.Rotation{rotation}})
			return rotation
		}
		shown := waitsFor("node-1")
		r.enter()
		tab := r.tab("overview")
		time.Sleep(5 * time.Second)
		tab.expect("Step 2 of 3", "node-1")
		before := r.member.count("GetRotation")
		r.member.rotations <- shown
		if r.member.count("GetRotation") != before {
			t.Error("loaded without a change")
		}
		r.member.rotations <- waitsFor("node-2")
		tab.expect("node-2")
	})
}

func TestRollbackIsShownAsOne(t *testing.T) {
	for rollback, want := range map[bool]string{false: "is being rotated", true: "is being rolled back"} {
		withRig(t, func(r *rig) {
			rotation := &adminv1.Rotation{Kind: "x509", Phase: "revoke", Rollback: rollback}
			r.member.set("GetRotation", &adminv1.RotationList{Rotations: []*adminv1.Rotation{rotation}})
			r.enter()
			page := r.expect(200, want, r.base+"overview")
			if offered := strings.Contains(page, "bundle rollback"); offered == rollback {
				t.Errorf("after a rollback: %t; the page offers one: %t", rollback, offered)
			}
		})
	}
}

func TestFirstScreenShowsHostileNames(t *testing.T) {
	const name = "<img src=x>\u202e\x1b[2J\"'\r\nevent: ended"
	withRig(t, func(r *rig) {
		names := []string{name}
		for method, answer := range map[string]any{
			"Status": &adminv1.StatusResponse{TrustDomain: name, MemberId: name, Degraded: names},
			"Examine": &adminv1.ExamineResponse{Examined: names,
				Findings: []*adminv1.Finding{{Severity: name, Check: name, Where: name, What: name, Todo: name}}},
			"ClusterStatus": &adminv1.ClusterStatusResponse{LeaderId: name, FailureTolerance: 1,
				Members: []*adminv1.ClusterStatusResponse_Member{{Id: name, UnhealthyBecause: name}}},
			"ListAuthorities": &adminv1.ListAuthoritiesResponse{
				Authorities: []*adminv1.ListAuthoritiesResponse_Authority{{Id: name}}},
			"GetRotation": &adminv1.RotationList{Rotations: []*adminv1.Rotation{{Kind: name, Problem: name,
				Gate: &adminv1.Gate{Total: 1, Svids: 1, More: 1, Waiting: []*adminv1.Gate_Waiting{{Name: name}}}}}},
			"ListLaggingAgents": &adminv1.ListLaggingAgentsResponse{Lagging: 1, Gaps: names,
				Agents: []*adminv1.ListLaggingAgentsResponse_Lagging{{Id: name, Because: name}}},
			"ListEvents": &adminv1.ListEventsResponse{
				Events: []*adminv1.Event{{Reason: name, Who: name, RequestId: name, Count: 2}}},
			"Search": &adminv1.SearchResponse{Groups: []*adminv1.SearchResponse_Group{
				{Kind: "identity", Hits: []*adminv1.SearchResponse_Hit{{Name: name, Detail: name}}},
				{Kind: name, Hits: []*adminv1.SearchResponse_Hit{{Name: name}}}}},
		} {
			r.member.set(method, answer)
		}
		r.enter()
		for _, page := range []string{"overview", link("search", "q", name)} {
			got := r.expect(200, `&lt;img src=x&gt;\u202e\u001b[2J`, r.base+page) + r.tab(page).expect("event: part")
			for _, bad := range []string{"<img", "\u202e", "\x1b", "\r", "\nevent: ended\n", "failure"} {
				if strings.Contains(got, bad) {
					t.Errorf("%q in\n%s", bad, got)
				}
			}
		}
		r.expect(200, "at most 256 bytes", r.base+"search?q=%ff")
	})
}
