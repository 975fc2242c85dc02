package console

import (
	"net/http"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
)

const (
	someRule  = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	someAgent = "spiffe://example.org/countersign/agent/join/" + someRule
)

var (
	namelessRule = &meshv1.Intention{
		Id: someRule, From: "spiffe://example.org/a", To: "spiffe://example.org/b", Action: "deny",
	}
	namedAgent = &adminv1.Agent{Id: someAgent, Name: "web-1"}
)

func TestPagesShowNamesInPlaceOfIDs(t *testing.T) {
	answers := map[string]proto.Message{
		"GetIntention": namelessRule,
		"ListAgents":   &adminv1.ListAgentsResponse{Agents: []*adminv1.Agent{namedAgent}},
		"ListRevocations": &adminv1.ListRevocationsResponse{
			Revocations: []*adminv1.Revocation{{Name: someAgent, SpiffeId: someAgent, Kind: "ban"}},
		},
		"IntentionStatus": &adminv1.IntentionStatusResponse{Statuses: []*adminv1.IntentionStatusResponse_Status{
			{BeatenBy: []string{someRule}, Waiting: []string{someAgent}},
		}},
		"ExplainIntention": &adminv1.ExplainIntentionResponse{
			Decision: &adminv1.ExplainIntentionResponse_Decision{Verdict: "denied", Rule: someRule},
			Rules:    []*adminv1.ExplainIntentionResponse_Rule{{Intention: namelessRule}},
		},
	}
	api := func(method string, _, res proto.Message) error {
		if answer, ok := answers[method]; ok {
			proto.Merge(res, answer)
		}
		return nil
	}
	const ruleLink, agentLink = ">deny all calls from /a to /b</a>", ">web-1</a>"
	for address, want := range map[string][]string{
		"revocations": {agentLink}, "rule?id=r": {ruleLink, agentLink},
		"rules?from=spiffe://example.org/a&to=spiffe://example.org/b": {"intention &#34;deny all calls from /a to /b"},
	} {
		got := pageViewer(t)(api, address).raw
		for _, text := range want {
			if !strings.Contains(got, text) || strings.Contains(got, someRule+"</a>") {
				t.Errorf("%s shows %s, want %s and no link that reads as an ID", address, got, text)
			}
		}
	}
}

func TestHeadingsHaveNames(t *testing.T) {
	withRig(t, func(r *rig) {
		r.member.set("GetAgent", namedAgent)
		r.member.set("GetIntention", namelessRule)
		r.enter()
		r.expect(http.StatusOK, `"subject">web-1<`, r.base+"agent?id="+someAgent)
		r.expect(http.StatusOK, `"subject">deny all calls from /a to /b<`, r.base+"rule?id="+someRule)
	})
}

func TestAuditRowsCallRulesByTheirEnds(t *testing.T) {
	api := func(_ string, _, res proto.Message) error {
		if list, ok := res.(*adminv1.ListEventsResponse); ok {
			list.Events = []*adminv1.Event{{
				Action: "admin.delete_intention", Outcome: "ok", Who: "uid 0",
				Subjects: []string{someRule, namelessRule.From, namelessRule.To},
			}, {
				Action: "admin.create_intention", Outcome: "ok", Who: "uid 0",
				Subjects: []string{namelessRule.From, namelessRule.To, someRule},
			}}
		}
		return nil
	}
	got := pageViewer(t)(api, "audit").raw
	for _, want := range []string{
		"created intention from spiffe://example.org/a to spiffe://example.org/b<",
		"deleted intention from spiffe://example.org/a to spiffe://example.org/b<", someRule + `">` + someRule,
	} {
		if !strings.Contains(got, want) {
			t.Errorf("the audit page shows %s, want %s", got, want)
		}
	}
}

func TestOverviewNamesAgents(t *testing.T) {
	withRig(t, func(r *rig) {
		r.member.set("ListAgents", &adminv1.ListAgentsResponse{Agents: []*adminv1.Agent{namedAgent}})
		r.member.set("ListEvents", &adminv1.ListEventsResponse{Events: []*adminv1.Event{
			{Action: "issue.x509", Outcome: "refused", Who: someAgent},
		}})
		r.member.set("GetRotation", &adminv1.RotationList{Rotations: []*adminv1.Rotation{{
			Kind: "x509", Phase: "activate", Gate: &adminv1.Gate{Waiting: []*adminv1.Gate_Waiting{{Name: someAgent}}},
		}}})
		r.enter()
		r.expect(http.StatusOK, `by <span class="name">web-1<`, r.base+"overview?wait=1")
		r.expect(http.StatusOK, `<li><span class="name">web-1</span>:`, r.base+"overview?wait=1")
	})
}
