package console

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
)

func TestPoliciesArePagedAcrossTheMembersPages(t *testing.T) {
	const total, perCall = 130, 70
	rows := followPages(t, func(_ string, req, res proto.Message) error {
		if req, ok := req.(*adminv1.ListSecretPoliciesRequest); ok && req.Prefix == "shop/" {
			res := res.(*adminv1.ListSecretPoliciesResponse)
			from, _ := strconv.Atoi(req.PageToken)
			for i := from; i < min(total, from+perCall); i++ {
				res.Policies = append(res.Policies, &adminv1.SecretPolicy{Id: serviceID(i)})
			}
			if from+perCall < total {
				res.NextPageToken = strconv.Itoa(from + perCall)
			}
		}
		return nil
	}, "secrets?path=shop/", pageRows)
	if len(rows) != total || len(slices.Compact(rows)) != total || !slices.IsSorted(rows) {
		t.Fatalf("%d rows: %q", len(rows), rows)
	}
}

func TestAgentWithManyWorkloadsIsPaged(t *testing.T) {
	const id = "spiffe://a.test/countersign/agent/node-1"
	api := func(_ string, req, res proto.Message) error {
		switch res := res.(type) {
		case *adminv1.Agent:
			res.Id, res.Connected, res.Workloads = id, true, 10000
		case *adminv1.ListEventsResponse:
			req := req.(*adminv1.ListEventsRequest)
			for range req.Limit - 1 {
				res.Events = append(res.Events, &adminv1.Event{Who: req.Who})
			}
			res.Events = append(res.Events, &adminv1.Event{Who: req.Who + "0"}) // another agent
			if req.PageToken == "" {
				res.NextPageToken = "more"
			}
		}
		return nil
	}
	if rows := followPages(t, api, link("agent", "id", id), pageRows); len(rows) != 2*(pageRows-1) {
		t.Errorf("%d rows", len(rows))
	}
	if got := pageViewer(t)(api, link("agent", "id", id)).text(); !strings.Contains(got, "10,000") {
		t.Error(got)
	}
}

// meshOf answers with a chain of services, of which the last has a denied caller and one without a proxy.
func meshOf(n int) scriptedAPI {
	return func(_ string, _, res proto.Message) error {
		switch res := res.(type) {
		case *adminv1.ListTrafficResponse:
			for i := range n {
				for _, kind := range []string{"connection", "open"} {
					res.Traffic = append(res.Traffic,
						&meshv1.Traffic{Kind: kind, From: serviceID(i), To: serviceID(i + 1), Port: 80, Count: 7})
				}
			}
			res.Traffic = append(res.Traffic,
				&meshv1.Traffic{Kind: "connection", Peer: "shop/cron", To: serviceID(n), Port: 80, Count: 1},
				&meshv1.Traffic{Kind: "connection", From: serviceID(0), To: serviceID(n), Count: 1, Denied: true})
		case *adminv1.SearchResponse:
			res.Groups = []*adminv1.SearchResponse_Group{
				{Kind: "service", Hits: []*adminv1.SearchResponse_Hit{{Name: "main/shop/db"}}},
			}
		case *adminv1.ListMeshResponse:
			res.Namespace = &adminv1.MeshNamespace{
				Services: []*adminv1.MeshService{{Name: "db", Workloads: []string{"pg"}}},
				Workloads: []*adminv1.MeshWorkload{
					{Name: "pg", Ids: []string{serviceID(n)}}, {Name: "web", Ids: []string{serviceID(1)}},
				},
			}
		case *adminv1.ListIntentionsResponse:
			res.Intentions = []*meshv1.Intention{
				{Id: "A", Action: "allow", From: "spiffe://a.test/*", To: "spiffe://b.test/db"},
				{Id: "B", Action: "deny", From: serviceID(1), To: serviceID(2), Shadow: true},
			}
		}
		return nil
	}
}

func TestGraphIsBoundedAndFocuses(t *testing.T) {
	view := pageViewer(t)
	for address, want := range map[string]struct{ allow, deny, plaintext int }{
		"services":                                          {graphArrows - 2, 1, 1},
		link("services", "name", serviceID(5)):              {2, 0, 0},
		link("services", "name", "s0005"):                   {2, 0, 0},
		link("services", "name", "/s0005"):                  {2, 0, 0},
		link("services", "name", "a.test/s0005"):            {2, 0, 0},
		link("services", "name", "0005"):                    {},
		link("services", "name", "b.test/s0005"):            {},
		"services?show=rules&name=a.test/s0001":             {1, 0, 0},
		link("services", "name", "main/shop/db"):            {1, 1, 1},
		link("services", "name", "shop/cron (plaintext)"):   {0, 0, 1},
		link("services", "name", "spiffe://b.test"):         {},
		"services?show=rules&name=spiffe://a.test/s0001":    {1, 0, 0},
		"services?show=rules&name=spiffe://other.test/none": {},
	} {
		n := 40
		if address == "services" {
			n = 2000
		}
		p, got := view(meshOf(n), address), map[string]int{}
		for _, n := range p.with("class", "line") {
			if nodeAttr(n, "marker-end") != "" { // not the legend
				got[strings.TrimPrefix(nodeAttr(n.Parent, "class"), "arrow ")]++
			}
		}
		if got["allow"] != want.allow || got["deny"] != want.deny || got["plaintext"] != want.plaintext {
			t.Errorf("%s draws %v, want %+v", address, got, want)
		}
	}
}

func TestGraphsTableHasEveryArrowOnce(t *testing.T) {
	rows := followPages(t, meshOf(70), "services", graphArrows)
	if len(slices.Compact(rows)) != 72 || !strings.HasPrefix(rows[0], "deny") ||
		!strings.HasPrefix(rows[1], "plaintext") || !strings.HasSuffix(rows[2], " 7") {
		t.Fatalf("%d rows: %q", len(rows), rows)
	}
}

func TestDeniedRequestLinksToItsExplanation(t *testing.T) {
	for path, want := range map[string]string{"/admin": "/admin", "/orders/*": ""} {
		var asked *adminv1.ExplainIntentionRequest
		api := func(_ string, req, res proto.Message) error {
			switch res := res.(type) {
			case *adminv1.ListTrafficResponse:
				res.Traffic = []*meshv1.Traffic{{
					Kind: "request", From: serviceID(1), To: serviceID(2), Port: 80, Method: "GET", Path: path,
					Denied: true, Last: timestamppb.Now(),
				}}
			case *adminv1.ExplainIntentionResponse:
				asked = req.(*adminv1.ExplainIntentionRequest)
				res.Decision = &adminv1.ExplainIntentionResponse_Decision{Verdict: "denied"}
			}
			return nil
		}
		view := pageViewer(t)
		for n := range view(api, "services").root.Descendants() {
			if n.Data != "a" || nodeText(n) != "Explain" {
				continue
			}
			if !strings.Contains(view(api, nodeAttr(n, "href")).text(), "To allow this") {
				t.Error("the explanation lacks the command that allows the call")
			}
		}
		if asked.GetFrom() != serviceID(1) || asked.GetPort() != 80 || asked.GetPath() != want {
			t.Errorf("%s: asked %v", path, asked)
		}
	}
}

func TestFocusTakesTheEndOfAnID(t *testing.T) {
	api := func(_ string, _, res proto.Message) error {
		switch res := res.(type) {
		case *adminv1.ListMeshResponse:
			t.Error("the page asks for a Kubernetes cluster that does not exist, which the audit log records")
		case *adminv1.ListTrafficResponse:
			res.Traffic = []*meshv1.Traffic{{Kind: "connection", From: serviceID(1), To: "spiffe://a.test/shop/api"}}
		}
		return nil
	}
	for name, want := range map[string]bool{
		"api": true, "shop/api": true, "a.test/shop/api": true, "shop/*": true, "op/api": false, "bank/api": false,
	} {
		got := pageViewer(t)(api, link("services", "name", name)).text()
		if strings.Contains(got, "a.test/s0001") != want {
			t.Errorf("focused on %s the page says %s, want the call: %t", name, got, want)
		}
	}
}

func TestShortNameFindsThePatternThatCoversIt(t *testing.T) {
	api := func(_ string, req, res proto.Message) error {
		switch res := res.(type) {
		case *adminv1.SearchResponse:
			for _, id := range []string{"spiffe://a.test/shop/report", "spiffe://a.test/bank/teller"} {
				if strings.Contains(id, req.(*adminv1.SearchRequest).Text) {
					hits := []*adminv1.SearchResponse_Hit{{Name: id}}
					res.Groups = append(res.Groups, &adminv1.SearchResponse_Group{Kind: "identity", Hits: hits})
				}
			}
		case *adminv1.ListIntentionsResponse:
			res.Intentions = []*meshv1.Intention{{Action: "allow", From: "spiffe://a.test/shop/*", To: serviceID(1)}}
		}
		return nil
	}
	const allowed, denied, unknown = "a.test/s0001", "so proxies deny the calls", "No known identity has this name"
	for name, want := range map[string]string{
		"report": allowed, "a.test/shop/new": allowed, "teller": denied, "a.test/bank/new": denied,
		"repo": unknown, "new": unknown,
	} {
		got := pageViewer(t)(api, link("services", "name", name, "show", "rules")).text()
		if !strings.Contains(got, want) {
			t.Errorf("focused on %s the page says %s, want %q", name, got, want)
		}
	}
}

func TestFocusOnIntentionsSaysWhatItsSearchLacks(t *testing.T) {
	const gap = "member m2 did not answer"
	api := func(_ string, _, res proto.Message) error {
		if res, ok := res.(*adminv1.SearchResponse); ok {
			hits := []*adminv1.SearchResponse_Hit{{Name: "spiffe://a.test/shop/report"}}
			res.Groups, res.Gaps = []*adminv1.SearchResponse_Group{{Kind: "identity", Hits: hits}}, []string{gap}
		}
		return nil
	}
	for show, want := range map[string]bool{"rules": true, "": false} {
		got := pageViewer(t)(api, link("services", "name", "report", "show", show)).text()
		if strings.Contains(got, gap) != want {
			t.Errorf("with show=%s the page says %s, want the gap of the search: %t", show, got, want)
		}
	}
}

func TestFilterOfSecretsTakesANameAndItsDirectory(t *testing.T) {
	api := func(_ string, req, res proto.Message) error {
		if res, ok := res.(*adminv1.ListSecretsResponse); ok {
			switch req := req.(*adminv1.ListSecretsRequest); {
			case req.Prefix == "shop":
				res.Secrets = []*adminv1.SecretInfo{{Name: "shop"}}
			case req.PageToken == "":
				res.Secrets, res.NextPageToken = []*adminv1.SecretInfo{{Name: req.Prefix + "a"}}, "more"
			default:
				res.Secrets = []*adminv1.SecretInfo{{Name: req.Prefix + "b"}}
			}
		}
		return nil
	}
	for filter, want := range map[string]string{"shop": "shop shop/a shop/b", "shop/": "shop/a shop/b"} {
		var names []string
		for _, row := range followPages(t, api, link("secrets", "path", filter), pageRows) {
			names = append(names, strings.Fields(row)[0])
		}
		if got := strings.Join(names, " "); got != want {
			t.Errorf("the filter %s lists %q, want %q", filter, got, want)
		}
	}
}

func TestEntriesHaveOneOrderAcrossPages(t *testing.T) {
	const total = 137
	rows := followPages(t, func(_ string, req, res proto.Message) error {
		if res, ok := res.(*adminv1.ListEntriesResponse); ok {
			from, _ := strconv.Atoi(req.(*adminv1.ListRequest).PageToken)
			for i := from; i < min(total, from+pageRows); i++ {
				entry := &adminv1.Entry{Id: strconv.Itoa(1000 + i), SpiffeId: serviceID(total - i)}
				res.Entries = append(res.Entries, entry)
			}
			if from+pageRows < total {
				res.NextPageToken = strconv.Itoa(from + pageRows)
			}
		}
		return nil
	}, "entries", pageRows)
	if len(rows) != total || !slices.IsSorted(rows) {
		t.Errorf("got %d rows, want %d that are sorted by their first column: %q", len(rows), total, rows)
	}
}
