package scopes

import (
	"fmt"
	"slices"
	"strconv"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

const ours, theirs = "spiffe://example.org/ns/shop/web", "spiffe://example.org/ns/pay/web"

var shop = scope.Set{{
	Name: "shop", IDs: []identity.Pattern{"spiffe://example.org/ns/shop/*"},
	Selectors: []identity.Selector{"k8s:ns:shop"}, Secrets: []string{"shop/", "token"},
}}

func TestSeesEvent(t *testing.T) {
	on := func(action string, subjects ...string) *adminv1.Event {
		return &adminv1.Event{Action: action, Subjects: subjects}
	}
	for e, want := range map[*adminv1.Event]bool{
		on("issue.x509", ours):              true,
		on("issue.x509", theirs):            false,
		on("connect", theirs, ours):         true,
		on("secret.read", "shop/db"):        true,
		on("secret.read", "token"):          true,
		on("secret.read", "pay/db", theirs): false,
		on("admin.ban_agent", "token"):      false,
		on("admin.update_scope", "shop"):    true,
		on("admin.update_scope", "pay"):     false,
		on("admin.delete_provider", "shop"): false,
		on("audit.checkpoint"):              false,

		{Action: "issue.x509", Workload: []string{"k8s:cluster:a", "k8s:ns:shop"}}:              true,
		{Action: "issue.x509", Workload: []string{"k8s:ns:pay"}}:                                false,
		{Action: "secret.login", WhoKind: "workload", Who: ours}:                                true,
		{Action: "admin.delete_entry", WhoKind: "admin", Who: ours, Subjects: []string{theirs}}: false,
		{Action: "admin.get_entry", WhoKind: "workload", Who: ours, Subjects: []string{theirs}}: false,
	} {
		if seesEvent(shop, e) != want {
			t.Errorf("%v: want %v", e, want)
		}
	}
	if _, sees := lineFor(shop, `{"on":["`+ours); sees {
		t.Error("a damaged line is shown")
	}
}

func TestListEventsPages(t *testing.T) {
	var all []*adminv1.Event
	var want []uint64
	for i := range uint64(2000) {
		e := &adminv1.Event{Seq: i, Subjects: []string{theirs}}
		if all = append(all, e); i%97 == 0 {
			e.Subjects, want = []string{ours}, append(want, i)
		}
	}
	list := func(req *adminv1.ListEventsRequest) (*events, error) {
		from, _ := strconv.Atoi(req.PageToken)
		to := min(from+int(req.Limit), len(all))
		page := &events{Events: slices.Clone(all[from:to])}
		if to < len(all) {
			page.NextPageToken = fmt.Sprint(to)
		}
		return page, nil
	}
	var got []uint64
	for token, more := "", true; more; more = token != "" {
		page, err := listEvents(shop, &adminv1.ListEventsRequest{Limit: 8, PageToken: token}, list)
		if token = page.GetNextPageToken(); err != nil || len(page.Events) != 8 && token != "" {
			t.Fatalf("got %v, %v", page, err)
		}
		for _, e := range page.Events {
			got = append(got, e.Seq)
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
