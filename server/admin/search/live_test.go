package search

import (
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/authn/scope"
)

// served is the world's only agent. A workload's ID is its service account.
type served []livesvids.Workload

func (s served) Workloads(string) iter.Seq[livesvids.Workload] { return slices.Values(s) }
func (s served) LiveWorkloads() int                            { return len(s) }
func (s served) CountHolders(entry string) int                 { return len(entry) }

func (served) ServedIDs(sel []identity.Selector) []string {
	return []string{td + "/" + sel[len(sel)-1].Value()}
}

func (served) Withheld(*identity.Entry, spiffeid.ID) error { return nil }

func (served) KnownFacts(sel []identity.Selector) ([]identity.Selector, bool) { return sel, false }

func (served) Rehearse(sel []identity.Selector) ([]string, error) {
	return nil, identity.NoEntryError(sel)
}

func podOf(name, account string, entries ...string) livesvids.Workload {
	var svids []livesvids.SVID
	for _, id := range entries {
		svids = append(svids, livesvids.SVID{Entry: id})
	}
	return livesvids.Workload{Entries: entries, SVIDs: svids, Selectors: []identity.Selector{
		"k8s:cluster:main", "k8s:ns:shop", identity.Selector("k8s:pod-name:" + name),
		identity.Selector("k8s:sa:" + account),
	}}
}

func newLiveWorld(t *testing.T, all ...livesvids.Workload) *world {
	w := newWorld(t)
	w.cfg.Agents, w.cfg.Issuer = served(all), served(all)
	return w
}

func TestIdentitiesArePagedByName(t *testing.T) {
	w := newLiveWorld(t, podOf("1", "zebra", "x"), podOf("2", "b", "x"), podOf("3", "b", "x"), podOf("4", "refused"))
	w.entry("1", "/long-unused", "k8s:cluster:main", "k8s:sa:one")
	w.entry("2", "/b", "k8s:cluster:main", "k8s:sa:b")
	w.entry("3", "/a/{k8s:sa}", "k8s:cluster:main", "k8s:ns:jobs")
	want := []string{"/b 2 1 0", "/long-unused 0 1 0", "/ns/shop/sa/web 0 0 1", "/zebra 1 0 0"}
	for limit := range uint32(6) {
		var got []string
		for req, more := (&adminv1.ListIdentitiesRequest{Limit: limit}), true; more; more = req.After != "" {
			resp, err := w.ListIdentities(t.Context(), req)
			if err != nil || !resp.Partial || len(got) > len(want) { // m2 is down
				t.Fatalf("%v, %v", resp, err)
			}
			for _, r := range resp.Identities {
				got = append(got, fmt.Sprintln(strings.TrimPrefix(r.Id, td), r.Workloads, r.Entries, r.Pods))
			}
			req.After = resp.Next
		}
		if strings.Join(got, "") != strings.Join(want, "\n")+"\n" {
			t.Errorf("with a limit of %d: %q", limit, got)
		}
	}
}

func TestSearchFindsAnIDThatOnlyAWorkloadHas(t *testing.T) {
	pods := []livesvids.Workload{podOf("1", "zebra", "x"), podOf("2", "zoo-refused")}
	for i := range maxRows { // these sort first, and must not use up the member's share
		pods = append(pods, podOf("3", fmt.Sprint("ant-", i), "x"))
	}
	w := newLiveWorld(t, pods...)

	for text, want := range map[string]string{"ZEB": td + "/zebra", "zeb ant": "", "zoo": ""} {
		resp, err := w.Search(t.Context(), &adminv1.SearchRequest{Text: text})
		if err != nil || len(resp.Gaps) != 1 || !strings.Contains(resp.Gaps[0], "m2") {
			t.Fatalf("searching for %q gives %v, %v, want only the gap of m2, which is down", text, resp, err)
		}
		if got := namesOfHits(resp); got != want {
			t.Errorf("searching for %q finds %q, want %q", text, got, want)
		}
	}
}

func TestOtherTeamsIDsDoNotAffectAScopedSearch(t *testing.T) {
	pods := []livesvids.Workload{podOf("1", "b/web", "x"), podOf("2", "d/web", "x")}
	for i := range maxRows + 1 { // each of these groups fills a member's share
		for _, prefix := range []string{"a/web-", "b-2/web-", "c/web-", "d/wea-web-", "e/web-"} {
			pods = append(pods, podOf("3", fmt.Sprint(prefix, i), "x"))
		}
	}
	w := newLiveWorld(t, pods...)
	ctx := scope.With(t.Context(), scope.Set{
		{IDs: []identity.Pattern{td + "/d/web"}}, {IDs: []identity.Pattern{td + "/b/*"}},
	})

	for text, want := range map[string]string{"web": td + "/b/web " + td + "/d/web", "web-": "", "absent": ""} {
		resp, err := w.Search(ctx, &adminv1.SearchRequest{Text: text})
		if err != nil || len(resp.Gaps) != 1 || !strings.Contains(resp.Gaps[0], "m2") {
			t.Fatalf("searching for %q gives %v, %v, want only the gap of m2, which is down", text, resp, err)
		}
		if got := namesOfHits(resp); got != want {
			t.Errorf("searching for %q finds %q, want %q", text, got, want)
		}
	}
}

func TestScopeWithoutIDsOrWithTooManyFindsNoHeldID(t *testing.T) {
	w := newLiveWorld(t, podOf("1", "b/web", "x"))
	for patterns, gap := range map[int]string{0: "m2", maxQuery: "not all SPIFFE IDs"} {
		ctx := scope.With(t.Context(), scope.Set{{IDs: slices.Repeat([]identity.Pattern{td + "/b/*"}, patterns)}})
		resp, err := w.Search(ctx, &adminv1.SearchRequest{Text: "web"})
		if err != nil || len(resp.Groups) != 0 || len(resp.Gaps) != 1 || !strings.Contains(resp.Gaps[0], gap) {
			t.Errorf("with %d patterns the search gives %v, %v, want only the gap %q", patterns, resp, err, gap)
		}
	}
}

func namesOfHits(resp *adminv1.SearchResponse) string {
	var names []string
	for _, g := range resp.Groups {
		for _, hit := range g.Hits {
			names = append(names, hit.Name)
		}
	}
	return strings.Join(names, " ")
}

func TestWorkloadsOfAnAgent(t *testing.T) {
	w := newLiveWorld(t, podOf("1", "b", "x"), podOf("2", "a", "x"), podOf("3", "refused"))
	resp, err := w.ListWorkloads(t.Context(), &adminv1.ListWorkloadsRequest{Agent: "a", Skip: 1, Limit: 1})
	if err != nil || resp.Total != 3 || len(resp.Workloads) != 1 || resp.Workloads[0].SpiffeIds[0] != td+"/a" ||
		len(resp.Gaps) != 1 {
		t.Errorf("%v, %v", resp, err)
	}
	if resp, err = w.ListWorkloads(t.Context(), &adminv1.ListWorkloadsRequest{Agent: "a", Skip: 9}); err != nil ||
		len(resp.Workloads) > 0 {
		t.Errorf("beyond the end: %v, %v", resp, err)
	}
	for _, req := range []*adminv1.ListWorkloadsRequest{{}, {Agent: "a", Limit: 201}, {Selectors: []string{"x"}}} {
		if _, err := w.ListWorkloads(t.Context(), req); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%v: %v", req, err)
		}
	}
}

func TestExplainFindsThePodAndTheNearestEntry(t *testing.T) {
	w := newLiveWorld(t, podOf("live", "webb", "x"))
	w.entry("other", "/other", "k8s:cluster:main", "k8s:ns:shop", "k8s:sa:cart")
	w.entry("typo", "/typo", "k8s:cluster:main", "k8s:ns:shop", "k8s:sa:web", "unix:uid:7")
	w.entry("web", "/web", "k8s:cluster:main", "k8s:ns:shop", "k8s:sa:web")
	w.entry("label", "/label", "k8s:cluster:main", "k8s:ns:shop", "k8s:pod-label:app:web")
	for request, pod := range map[string]livesvids.Workload{"R-1": podOf("gone", "carts"), "R-12": podOf("gone-2",
		"we")} {
		w.m.State.Must(w.log.Record(t.Context(), audit.Event{
			Action: audit.IssueX509, Outcome: audit.Refused, RequestID: request,
			Workload: []string{string(pod.Selectors[2])}, Reason: identity.NoEntryError(pod.Selectors).Error(),
		}))
	}
	const (
		cart    = "other: k8s:sa:cart but the workload has k8s:sa:carts;"
		unknown = " but that selector cannot be checked right now;"
	)
	for req, want := range map[*adminv1.ExplainEntriesRequest]string{
		{Pod: "shop/live", Limit: 1}:      "web: k8s:sa:web but the workload has k8s:sa:webb;",
		{Pod: "main/shop/gone", Limit: 1}: cart,
		{RequestId: "R-1", Limit: 1}:      cart,
		{Pod: "shop/cart-7f", Limit: 4}: "web: other: k8s:sa:cart but the workload has k8s:sa:web; " +
			"typo: unix:uid:7" + unknown + " label: k8s:pod-label:app:web" + unknown,
	} {
		resp, err := w.ExplainEntries(t.Context(), req)
		if err != nil || len(resp.Workloads) != 1 {
			t.Fatalf("%v: %v, %v", req, resp, err)
		}
		var got []string
		for _, c := range resp.Workloads[0].Nearest {
			got = append(got, c.Entry.Id+":")
			for _, m := range c.Mismatches {
				got = append(got, m.Selector, words.Mismatch(m)+";")
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%v: %s", req, got)
		}
	}
	for _, req := range []*adminv1.ExplainEntriesRequest{{Pod: "other/shop/live"}, {Pod: "a/gone"}, {RequestId: "R"}} {
		if _, err := w.ExplainEntries(t.Context(), req); !errors.Is(err, identity.ErrNotFound) {
			t.Errorf("%v: %v", req, err)
		}
	}
}
