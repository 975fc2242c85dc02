package console

import (
	"html"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func between(s, from, to string) string {
	_, s, _ = strings.Cut(s, from)
	s, _, _ = strings.Cut(s, to)
	return s
}

func TestOverviewStartsWithOneVerdict(t *testing.T) {
	report := func(check string, severities ...string) *adminv1.ExamineResponse {
		res := &adminv1.ExamineResponse{Examined: []string{check}}
		for _, s := range severities {
			res.Findings = append(res.Findings, &adminv1.Finding{Severity: s})
		}
		return res
	}
	for want, answer := range map[string]any{
		"Healthy:":                             report("members", "notice"),
		"Needs attention: 1 warning<":          report("members", "warning", "notice"),
		"Needs attention: 2 errors, 1 warning": report("members", "error", "error", "warning"),
		"Needs attention: 1 error<":            report("members", "a newer severity"),
		"No problems in your scope":            report("entries"),
		"Only your scope was checked":          report("entries", "warning"),
		"The member cannot answer":             status.Error(codes.Unavailable, "down"),
	} {
		withRig(t, func(r *rig) {
			r.member.set("Examine", answer)
			got := between(r.enter(), "<section", "</section>")
			if !strings.Contains(got, want) || strings.Contains(got, "Healthy") != (want == "Healthy:") {
				t.Errorf("the first section is %s, want only the verdict %q", got, want)
			}
		})
	}
	withRig(t, func(r *rig) {
		local := newHealth(report("files", "notice"), status.Error(codes.Unavailable, "down"))
		got, err := r.render("overview-findings", local)
		if err != nil || !strings.Contains(string(got), "Health unknown") || strings.Contains(string(got), "scope") {
			t.Errorf("with only local findings got %s, %v, want an unknown health", got, err)
		}
	})
}

func TestOverviewSeparatesWorkloadsFromAdmins(t *testing.T) {
	withRig(t, func(r *rig) {
		events := []*adminv1.Event{{Action: "secret.read", WhoKind: "operator", Reason: "typo in a secret"}}
		for i := range overviewRows { // these must not push the workloads off the page
			events = append(events, &adminv1.Event{Action: "admin.get_entry", Reason: "typo in " + serviceID(i)})
		}
		events = append(events, &adminv1.Event{Action: "secret.read", WhoKind: "agent", Reason: "no policy"},
			&adminv1.Event{
				Action: "connect", Outcome: "refused", Reason: "a rule denies it",
				Details: map[string]string{"rule": "block-web"},
			})
		r.member.set("ListEvents", &adminv1.ListEventsResponse{Events: events})
		body := r.enter()
		workloads, admins := between(body, "denied-workloads", "</ul>"), between(body, "rejected-commands", "</ul>")
		wantTexts(t, workloads, "no policy", "Denied by intention block-web")
		wantTexts(t, admins, "typo in a secret", "typo in "+serviceID(0))
		if strings.Contains(workloads, "typo") || strings.Contains(admins, "no policy") {
			t.Errorf("got the workloads %s and the admins %s, want each record in one list", workloads, admins)
		}
	})
}

func TestOverviewSaysWhatItLeavesOut(t *testing.T) {
	for _, want := range []bool{false, true} {
		withRig(t, func(r *rig) {
			report, denials := &adminv1.ExamineResponse{Examined: []string{"members"}}, &adminv1.ListEventsResponse{}
			rows := overviewRows
			if want {
				rows, denials.NextPageToken = overviewRows+1, "m1=5"
				report.Findings = []*adminv1.Finding{{Severity: "ignored"}}
			}
			for i := range rows {
				denials.Events = append(denials.Events, &adminv1.Event{Action: "secret.read", Who: serviceID(i)})
			}
			r.member.set("Examine", report)
			r.member.set("ListEvents", denials)
			body := r.enter()
			wantTexts(t, body, "Healthy:")
			for _, text := range []string{"more in the audit log", "were not searched", "hidden by"} {
				if got := strings.Contains(body, text); got != want {
					t.Errorf("the overview says %q: got %v, want %v", text, got, want)
				}
			}
		})
	}
}

func TestOnlyOurAdviceBecomesACommand(t *testing.T) {
	withRig(t, func(r *rig) {
		r.member.set("Examine", &adminv1.ExamineResponse{Findings: []*adminv1.Finding{{
			What: "the hint \"run: `evil` now\" is <b>", Todo: "run: `countersign entry show '<b>'`",
			Command: "countersign agent show '<b>'",
		}}})
		r.member.set("ListEvents", refusal("run: `evil`"))
		got := r.enter() + r.expect(http.StatusOK, "run: `evil`", r.base+"audit")
		wantTexts(t, got, `"command">countersign entry show &#39;&lt;b&gt;&#39;<`, `"command">countersign agent show`)
		if strings.Contains(got, `"command">evil`) || strings.Contains(got, "<b>") {
			t.Errorf("got %s, want the users' text as text", got)
		}
	})
}

func TestEntriesAreInTheNavigation(t *testing.T) {
	withRig(t, func(r *rig) {
		wantTexts(t, r.enter(), `<a href="entries">Entries`)
		for _, page := range []string{"entries", "entry?id=A"} {
			r.expect(http.StatusOK, `<a href="entries" aria-current="page">`, r.base+page)
		}
	})
}

func TestFindingLinksToItsRecord(t *testing.T) {
	for kind, want := range map[string]string{
		"entry": `<a href="entry?id=a%26b">here</a>`, "intention": `<a href="rule?id=a%26b">here</a>`,
		"member": `<a href="#overview-members">here</a>`, "cluster": "<bdi>here</bdi>",
	} {
		withRig(t, func(r *rig) {
			got, err := r.render("finding",
				&adminv1.Finding{Where: "here", Subject: &adminv1.Finding_Subject{Kind: kind, Key: "a&b"}})
			if err != nil || !strings.Contains(string(got), want) {
				t.Errorf("%s: got %s, %v, want %s", kind, got, err, want)
			}
		})
	}
}

func TestDenialsAreGroupedByCallerAndCause(t *testing.T) {
	withRig(t, func(r *rig) {
		const agent = "spiffe://a.test/countersign/agent/join/X7"
		const evicted = "no agent is registered with this ID. Write a new join token"
		r.member.set("ListEvents", &adminv1.ListEventsResponse{Events: []*adminv1.Event{
			{Action: "agent.attest", Who: "10.0.0.1:40001", Reason: evicted},
			{Action: "agent.attest", Who: "10.0.0.1:40002", Reason: evicted},
			{Action: "agent.sync", Who: "10.0.0.1:40003", Reason: evicted},
			{Action: "agent.sync", Who: agent, Reason: "agent " + agent + " is banned"},
			{Action: "agent.attest", Who: "[fd00::2]:40004", Reason: evicted},
			{Action: "agent.attest", Who: "10.0.0.1:40005", Reason: strings.Repeat("ü", 200)},
		}})

		got := between(r.enter(), "denied-workloads", "</ul>")
		wantTexts(t, got, "3 times", "with this ID", "agent.attest, agent.sync", ">10.0.0.1<", ">fd00::2<", "ü…",
			"the agent is banned")
		if strings.Count(got, "<li>") != 4 || strings.Contains(got, "join token") {
			t.Errorf("got %s, want four rows without the advice", got)
		}
	})
}

func TestFailingWorkloadsNeedNoClick(t *testing.T) {
	for check, isShown := range map[string]bool{failingCheck: true, "entries": false} {
		withRig(t, func(r *rig) {
			r.member.set("Examine", &adminv1.ExamineResponse{
				Examined: []string{"members"},
				Findings: []*adminv1.Finding{{Severity: "notice", Check: check, What: "all calls have failed"}},
			})
			unfolded := between(r.enter(), "<section", "<details")
			isGreen := strings.Contains(unfolded, "verdict ok")
			if strings.Contains(unfolded, "all calls have") != isShown || isGreen == isShown {
				t.Errorf("%s: the overview begins with %s, want the notice and no green: %t", check, unfolded, isShown)
			}

			r.member.set("ListTraffic", status.Error(codes.Unavailable, "down"))
			services := r.expect(http.StatusOK, "Failing workloads", r.base+"services?wait=1")
			if strings.Contains(services, "all calls have") != isShown {
				t.Errorf("%s: the page of services is %s, want the notice: %t", check, services, isShown)
			}
		})
	}
}

func TestDenialLinksToItsOwnRecord(t *testing.T) {
	withRig(t, func(r *rig) {
		denial := func(member string, seq uint64, reason string) *adminv1.Event {
			return &adminv1.Event{Member: member, Seq: seq, Time: timestamppb.Now(), RequestId: "R-1", Reason: reason}
		}
		r.member.set("ListEvents", &adminv1.ListEventsResponse{Events: []*adminv1.Event{
			denial("m1", 7, "the wanted one"), denial("m1", 6, "another one"), denial("m2", 7, "another one"),
		}})

		address := html.UnescapeString(between(between(r.enter(), "the wanted one", "</li>"), `href="`, `"`))
		if got := r.expect(http.StatusOK, "the wanted one", r.base+address); strings.Contains(got, "another one") {
			t.Errorf("%s shows other records: %s", address, got)
		}
		r.expect(http.StatusOK, "was not found", r.base+strings.Replace(address, "id=7", "id=8", 1))
		r.expect(http.StatusOK, "lacks a valid time", r.base+"record?id=7")
	})
}
