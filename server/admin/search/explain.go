package search

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/mesh/directory"
)

// maxSubjects is how many workloads one answer explains.
const maxSubjects = 5

type (
	candidate = adminv1.ExplainEntriesResponse_Candidate
	mismatch  = adminv1.ExplainEntriesResponse_Mismatch
)

// A subject is a workload to explain.
type subject struct {
	source    string
	selectors []identity.Selector // sorted
	// These say which of its selectors may be missing from the list.
	lacksAsserted, lacksFacts, lacksAny bool
}

// ExplainEntries says what a workload would get now, and which selectors keep it from the nearest entries.
func (s *Service) ExplainEntries(ctx context.Context,
	req *adminv1.ExplainEntriesRequest) (*adminv1.ExplainEntriesResponse, error) {
	limit, err := limitOf(req.Limit, 3, 20)
	if err != nil {
		return nil, err
	}
	subjects, gaps, err := s.findSubjects(ctx, req)
	if err != nil {
		return nil, err
	}
	if len(subjects) > maxSubjects {
		gaps = append(gaps, fmt.Sprintf("only %d of %d workloads are explained", maxSubjects, len(subjects)))
		subjects = subjects[:maxSubjects]
	}
	if err := s.stateScans.take(ctx); err != nil {
		return nil, err
	}
	defer s.stateScans.release()
	resp := &adminv1.ExplainEntriesResponse{Gaps: gaps}
	for _, w := range subjects {
		if !slices.ContainsFunc(w.selectors, identity.Selector.Fact) && len(req.Selectors) == 0 {
			var known bool
			w.selectors, known = s.cfg.Issuer.KnownFacts(w.selectors)
			w.lacksFacts = !known
		}
		out := &adminv1.ExplainEntriesResponse_Workload{
			Source: w.source, Selectors: api.SelectorsToWire(w.selectors), Nearest: s.nearestEntries(&w, limit),
		}
		if out.SpiffeIds, err = s.cfg.Issuer.Rehearse(w.selectors); err != nil {
			out.Refusal = err.Error()
			if listed, _ := identity.NoEntrySelectors(out.Refusal); len(listed) > 0 {
				out.Refusal = "no entry matches"
			}
		}
		if err := s.machineRefused(w.selectors); err != nil {
			out.SpiffeIds, out.Refusal = nil, err.Error()
		}
		resp.Workloads = append(resp.Workloads, out)
	}
	return resp, nil
}

func (s *Service) findSubjects(ctx context.Context,
	req *adminv1.ExplainEntriesRequest) (found []subject, gaps []string, err error) {
	given := slices.DeleteFunc([]int{len(req.Selectors), len(req.Pod), len(req.RequestId)},
		func(n int) bool { return n == 0 })
	missing := "the recent audit records show no workload that was denied because no entry matched"
	switch {
	case len(given) > 1:
		return nil, nil, fmt.Errorf("%w: give only one of a pod, a request ID or selectors", identity.ErrInvalid)
	case len(req.Pod)+len(req.RequestId) > maxID:
		return nil, nil, fmt.Errorf("%w: the pod name or request ID is too long (the limit is %d bytes)",
			identity.ErrInvalid, maxID)
	case len(req.Selectors) > 0:
		sel, err := identity.ParseSelectors(req.Selectors)
		return []subject{{source: "as given", selectors: sel}}, nil, err
	case req.Pod != "":
		missing = fmt.Sprintf("cannot find pod %q on any agent, in any Kubernetes cluster, or among the recently "+
			"denied requests", req.Pod)
		found, gaps, err = s.findPod(ctx, req.Pod)
	case req.RequestId != "":
		missing = fmt.Sprintf("request %q is not among the recent requests that were denied because no entry "+
			"matched. To see its audit records, run: `countersign audit query --on %s`",
			req.RequestId, shellword.Quote(req.RequestId))
		found, gaps = s.findRefused(ctx, &adminv1.ListEventsRequest{Subject: req.RequestId}, req.RequestId, nil)
	default:
		found, gaps = s.findRefused(ctx, &adminv1.ListEventsRequest{Actions: []string{"issue.", "secret."}}, "", nil)
		found = found[:min(len(found), 1)]
	}
	if err == nil && len(found) == 0 {
		err = fmt.Errorf("%w: %s", identity.ErrNotFound, strings.Join(append([]string{missing}, gaps...), "; "))
	}
	return found, gaps, err
}

// findRefused returns the different workloads that no entry matched, newest first. If set, request and having narrow
// them down exactly, where the query matches only parts of names.
func (s *Service) findRefused(ctx context.Context, query *adminv1.ListEventsRequest, request string,
	having []identity.Selector) (found []subject, gaps []string) {
	query.Outcome, query.Limit = string(audit.Refused), 500
	events := s.collectEvents(ctx, query, nil)
	for _, e := range events.Events {
		sel, whole := identity.NoEntrySelectors(e.Reason)
		if len(sel) == 0 || request != "" && e.RequestId != request || !identity.Subset(having, sel) ||
			slices.ContainsFunc(found, func(w subject) bool { return slices.Equal(w.selectors, sel) }) {
			continue
		}
		found = append(found, subject{selectors: sel, lacksAny: !whole, source: fmt.Sprintf(
			"denied at %s in request %s", e.Time.AsTime().UTC().Format(time.RFC3339), e.RequestId)})
	}
	return found, events.Gaps
}

// findPod asks the best source first: the agent that serves the pod, then its last refusal, and then the API server.
func (s *Service) findPod(ctx context.Context, name string) (found []subject, gaps []string, err error) {
	parts := strings.Split(name, "/")
	if len(parts) < 2 || len(parts) > 3 || slices.Contains(parts, "") {
		return nil, nil, fmt.Errorf("%w: pod %q must have the form NAMESPACE/NAME or CLUSTER/NAMESPACE/NAME",
			identity.ErrInvalid, name)
	}
	texts := []string{"k8s:cluster:", "k8s:ns:", "k8s:pod-name:"}[3-len(parts):]
	for i := range parts {
		texts[i] += parts[i]
	}
	wanted, err := identity.ParseSelectors(texts)
	if err != nil {
		return nil, nil, err
	}
	live, err := s.ListWorkloads(ctx, &adminv1.ListWorkloadsRequest{Selectors: texts})
	if err != nil {
		return nil, nil, err
	}
	for _, w := range live.Workloads {
		sel := make([]identity.Selector, len(w.Selectors))
		for i, x := range w.Selectors {
			sel[i] = identity.Selector(x)
		}
		if !slices.ContainsFunc(found, func(w subject) bool { return slices.Equal(w.selectors, sel) }) {
			found = append(found, subject{source: "as its agent reports it", selectors: sel})
		}
	}
	if len(found) > 0 {
		return found, live.Gaps, nil
	}
	clusters, gaps := s.cfg.Inventories(ctx)
	for _, c := range clusters {
		for _, p := range c.Pods {
			if p.Name != parts[len(parts)-1] {
				continue
			}
			if sel := s.podSelectors(c.Cluster, p); identity.Subset(wanted, sel) {
				found = append(found, subject{source: "as the API server reports it",
					selectors: sel, lacksAsserted: true})
			}
		}
	}
	having := wanted
	if len(found) == 1 { // a refusal of an earlier pod of that name does not count
		having = slices.DeleteFunc(slices.Clone(found[0].selectors), func(x identity.Selector) bool {
			return !strings.HasPrefix(string(x), "k8s:")
		})
	}
	refused, unread := s.findRefused(ctx, &adminv1.ListEventsRequest{Subject: texts[len(texts)-1]}, "", having)
	if len(refused) > 0 && len(found) <= 1 {
		return refused[:1], unread, nil
	}
	return found, append(gaps, unread...), nil
}

// podSelectors returns what a pod would prove through the newest agent of its node.
func (s *Service) podSelectors(cluster string, p directory.Pod) []identity.Selector {
	var newest *identity.Agent
	for a := range s.cfg.State.AllAgents() {
		if a.KubeCluster == cluster && a.KubeNode == p.Node && !a.Banned &&
			(newest == nil || a.AttestedAt.After(newest.AttestedAt)) {
			newest = a
		}
	}
	sel := (&kube.Claims{
		Cluster: cluster, Namespace: p.Namespace, ServiceAccount: p.Account, PodName: p.Name, PodUID: p.UID,
		NodeName: p.Node,
	}).Selectors()
	if newest != nil {
		sel = append(sel, newest.Selectors...)
	}
	return identity.SortSelectors(sel)
}

// nearestEntries ranks the entries by the sum of the distances of their selectors from the workload's, and then puts
// the more specific entry first.
func (s *Service) nearestEntries(w *subject, limit int) (out []*candidate) {
	type ranked struct {
		entry    *identity.Entry
		distance float64
	}
	var best []ranked
	for e := range s.cfg.State.AllEntries() {
		r := ranked{entry: e}
		for _, want := range e.Selectors {
			r.distance += w.distance(want)
		}
		i, _ := slices.BinarySearchFunc(best, r, func(a, b ranked) int {
			return cmp.Or(cmp.Compare(a.distance, b.distance), len(b.entry.Selectors)-len(a.entry.Selectors),
				strings.Compare(a.entry.ID, b.entry.ID))
		})
		if i < limit {
			best = slices.Insert(best, i, r)
			best = best[:min(len(best), limit)]
		}
	}

	clusters, hosting := s.cfg.State.KubeClusters(), identity.HostingKubeCluster(w.selectors)
	for _, r := range best {
		c := w.compare(r.entry, s.cfg.Now())
		excludes := func(k identity.KubeCluster) bool { return k.Name == hosting && k.Excludes(r.entry) }
		if c.Note == "" && slices.ContainsFunc(clusters, excludes) {
			c.Note = "the entry names no cluster, and is older than the members' own Kubernetes cluster " + hosting +
				". To give its ID there, create an entry that names that cluster"
		}
		out = append(out, c)
	}
	return out
}

// distance is 0 for a selector that the workload has. Otherwise it is between 1 for a near miss, such as a typing
// error, and 2 for a quite different value. It is 3 if the workload has no selector of that kind.
func (w *subject) distance(want identity.Selector) float64 {
	if _, has := slices.BinarySearch(w.selectors, want); has {
		return 0
	}
	least := 3.0
	for _, x := range w.ofKind(want) {
		a, b := x.Value(), want.Value()
		same, shorter := 0, min(len(a), len(b))
		for same < shorter && a[same] == b[same] {
			same++
		}
		for end := 1; same < shorter && a[len(a)-end] == b[len(b)-end]; end++ {
			same++
		}
		least = min(least, 2-float64(same)/float64(max(len(a), len(b), 1)))
	}
	return least
}

// ofKind returns the workload's selectors that have the name of want. The caller must not change them.
func (w *subject) ofKind(want identity.Selector) []identity.Selector {
	prefix := want[:len(want)-len(want.Value())]
	from, _ := slices.BinarySearch(w.selectors, prefix)
	to := from
	for to < len(w.selectors) && strings.HasPrefix(string(w.selectors[to]), string(prefix)) {
		to++
	}
	return w.selectors[from:to]
}

func (w *subject) compare(e *identity.Entry, now time.Time) *candidate {
	c := &candidate{Entry: api.EntryToWire(e)}
	for _, want := range e.Selectors {
		if w.distance(want) == 0 {
			continue
		}
		has := w.ofKind(want)
		// Of a workload's many labels or claims, the one with the same key is of interest.
		key, _, _ := strings.Cut(want.Value(), ":")
		sameKey := slices.DeleteFunc(slices.Clone(has), func(x identity.Selector) bool {
			return !strings.HasPrefix(x.Value(), key+":")
		})
		if len(sameKey) > 0 {
			has = sameKey
		}
		c.Mismatches = append(c.Mismatches, &mismatch{
			Selector: string(want), Has: api.SelectorsToWire(has),
			Unknown: len(has) == 0 && (w.lacksAny || w.lacksFacts && want.Fact() || w.lacksAsserted && !want.Proven()),
		})
	}
	switch {
	case e.Expired(now):
		c.Note = "the entry expired at " + e.ExpiresAt.UTC().Format(time.RFC3339)
	case e.ProcessesOnly() && identity.KubeClusterOf(w.selectors) != "":
		c.Note = "the entry only matches processes outside pods. To match a pod, add a k8s: selector"
	}
	return c
}
