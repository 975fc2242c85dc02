package console

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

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
