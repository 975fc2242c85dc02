package console

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestWordsOfAnActionBelongTogether(t *testing.T) {
	for typed, want := range map[string]string{
		"update entry": "admin.update_entry", "update entry, admin.ban_agent": "admin.ban_agent admin.update_entry",
	} {
		pageViewer(t)(func(_ string, req, _ proto.Message) error {
			actions := slices.DeleteFunc(req.(*adminv1.ListEventsRequest).Actions,
				func(a string) bool { return strings.Contains(a, "preview") })
			if got := strings.Join(actions, " "); got != want {
				t.Errorf("the filter %q asks for %q, want %q", typed, got, want)
			}
			return nil
		}, link("audit", "action", typed))
	}
}

func TestRecordOfAnEditShowsItsDifference(t *testing.T) {
	api := func(_ string, _, res proto.Message) error {
		part := func(seq uint64, number, key, ttl string) *adminv1.Event {
			return &adminv1.Event{
				Member: "m1", Seq: seq, Action: "admin.update_entry", Outcome: "ok",
				Details: map[string]string{"part": number, key: `{"entries":[{"x509_ttl":"` + ttl + `"}]}`},
			}
		}
		res.(*adminv1.ListEventsResponse).Events = []*adminv1.Event{
			part(2, "2 of 2", "before", "1h"), part(1, "1 of 2", "after", "2h"),
		}
		return nil
	}
	for _, address := range []string{"audit", link("record", "id", "2 of m1", "time", "2027-01-31T12:00:00Z")} {
		got := pageViewer(t)(api, address).text()
		if !strings.Contains(got, `x509_ttl: "1h" -> "2h"`) || strings.Contains(got, `{"entries"`) {
			t.Errorf("%s says %s, want the difference in place of the two versions", address, got)
		}
	}
}

func TestAuditPageSpeaksPeoplesWords(t *testing.T) {
	const agent = "spiffe://a.test/countersign/agent/token/X7"
	api := func(_ string, req, res proto.Message) error {
		if q, ok := req.(*adminv1.ListEventsRequest); ok && q.Outcome == "refused" &&
			slices.Contains(q.Actions, "secret.") {
			res.(*adminv1.ListEventsResponse).Events = []*adminv1.Event{{
				Action: "secret.read", Outcome: "refused", Who: agent, WhoKind: "agent", TrustDomain: "a.test",
				Subjects:  []string{"<b>pw</b>", "spiffe://a.test/shop/web"},
				NodeNames: map[string]string{agent: "web-1"},
			}}
		}
		return nil
	}
	view := pageViewer(t)
	for query, want := range map[string]string{
		"outcome=denied&action=secret": "shop/web could not read secret <b>pw</b> through node web-1",
		"who=web-1":                    "what an evicted agent did",
		"action=secrt":                 `unknown action "secrt"`,
	} {
		if got := view(api, "audit?"+query).text(); !strings.Contains(got, want) {
			t.Errorf("%s: want %q in %s", query, want, got)
		}
	}
}
