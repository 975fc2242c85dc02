package search

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/mesh/directory"
)

const (
	maxItems, maxEvents = 50, 10
	// maxID is the limit of SPIFFE-ID section 2.3.
	maxID = 2048
)

type (
	description = adminv1.DescribeIdentityResponse
	source      = adminv1.DescribeIdentityResponse_Source
)

// DescribeIdentity collects what the state, the kube clusters and the audit logs say about a SPIFFE ID.
func (s *Service) DescribeIdentity(ctx context.Context, req *adminv1.DescribeIdentityRequest) (*description, error) {
	id, err := s.parseID(req.Id)
	if err != nil {
		return nil, err
	}
	var svids, refusals *adminv1.ListEventsResponse
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		svids = s.collectEvents(ctx, &adminv1.ListEventsRequest{
			Identity: id, Outcome: string(audit.OK), Limit: maxEvents, Actions: s.issuingActions(id),
		}, nil)
	})
	wg.Go(func() {
		refusals = s.collectEvents(ctx,
			&adminv1.ListEventsRequest{Identity: id, Outcome: string(audit.Refused), Limit: maxEvents}, nil)
	})
	d := &description{Id: id, MemberId: s.cfg.MemberID}
	if d.Holders, d.Gaps, err = s.holdersOf(ctx, id); err != nil {
		return nil, err
	}
	s.addAgents(d)
	if err := s.describeFromState(ctx, d); err != nil {
		return nil, err
	}
	wg.Wait()
	// The records of an agent's calls name it too, but those SVIDs are its workloads'.
	d.Svids = slices.DeleteFunc(svids.Events, func(e *adminv1.Event) bool { return !slices.Contains(e.Subjects, id) })
	for _, e := range d.Svids {
		e.Withdrawn = s.whyWithdrawn(id, e)
	}
	d.Refusals = refusals.Events
	d.Gaps = append(d.Gaps, svids.Gaps...)
	for _, gap := range refusals.Gaps {
		if !slices.Contains(d.Gaps, gap) {
			d.Gaps = append(d.Gaps, gap)
		}
	}
	return d, nil
}

// parseID accepts an ID of any trust domain, because rules and refusals name those of partners.
func (s *Service) parseID(text string) (string, error) {
	if strings.HasPrefix(text, "/") {
		text = s.cfg.TrustDomain.IDString() + text
	}
	if id, err := spiffeid.FromString(text); err != nil || id.Path() == "" || len(text) > maxID {
		return "", fmt.Errorf("%w: %.200q is not the SPIFFE ID of a workload. Use %s/PATH or /PATH. To find an ID by "+
			"part of its name, run: `countersign search TEXT`", identity.ErrInvalid, text, s.cfg.TrustDomain.IDString())
	}
	return text, nil
}

func (s *Service) issuingActions(id string) []string {
	if _, ok := s.cfg.State.Agent(id); ok {
		return []string{string(audit.AttestNode), string(audit.RenewAgent)}
	}
	return []string{"issue.", "mint."}
}

func (s *Service) describeFromState(ctx context.Context, d *description) error {
	clusters, gaps := s.cfg.Inventories(ctx)
	if err := s.stateScans.take(ctx); err != nil {
		return err
	}
	defer s.stateScans.release()
	d.Sources = first(d, "sources", s.sourcesOf(d.Id))
	if slices.ContainsFunc(d.Sources, forPods) {
		d.Gaps = append(d.Gaps, gaps...)
	}
	pods := podsOf(d.Id, clusters, d.Sources)
	if err := s.withheld(nil, d.Id); err != nil {
		d.Blocked = err.Error()
	} else {
		d.Pods = first(d, "pods", s.servedPods(d, pods))
	}
	s.addRules(d)
	local := strings.HasPrefix(d.Id, s.cfg.TrustDomain.IDString()+"/") // no policy applies to a partner's ID
	for _, p := range s.cfg.State.SecretPolicies() {
		if local && p.ID.Matches(d.Id) {
			out := &adminv1.SecretPolicy{
				Prefix: p.Prefix, Id: string(p.ID), Deny: p.Deny, Guarded: p.Guarded, Revision: p.Revision,
			}
			for _, c := range p.Can {
				out.Can = append(out.Can, string(c))
			}
			d.SecretPolicies = append(d.SecretPolicies, out)
		}
	}
	// A list that is cut must not lose its denials.
	slices.SortStableFunc(d.SecretPolicies, func(a, b *adminv1.SecretPolicy) int { return trueFirst(a.Deny, b.Deny) })
	d.SecretPolicies = first(d, "secret policies", d.SecretPolicies)
	return s.decideSecrets(ctx, d)
}

// first cuts a list, and says so.
func first[T any](d *description, what string, list []T) []T {
	if len(list) > maxItems {
		d.Gaps = append(d.Gaps, fmt.Sprintf("only %d of %d %s are listed", maxItems, len(list), what))
	}
	return list[:min(len(list), maxItems)]
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

func (s *Service) sourcesOf(id string) (out []*source) {
	var entries []*identity.Entry
	for e := range s.cfg.State.EntriesFor(func(template string) bool { return beginsLike(template, id) }) {
		if mayGive(e.SPIFFEID, e.Selectors, id) {
			entries = append(entries, e)
		}
	}
	slices.SortFunc(entries, func(a, b *identity.Entry) int {
		return cmp.Or(trueFirst(a.SPIFFEID == id, b.SPIFFEID == id), strings.Compare(a.ID, b.ID))
	})
	for i, e := range entries {
		out = append(out, s.entrySource(e))
		if i < maxItems { // the others are only counted
			s.decideSource(out[i], e, id)
		}
	}
	for _, k := range s.cfg.State.KubeClusters() {
		cluster := []identity.Selector{identity.Selector("k8s:cluster:" + k.Name)}
		if k.DefaultID != "" && mayGive(s.cfg.TrustDomain.IDString()+k.DefaultID, cluster, id) {
			out = append(out, &source{Kind: "default", Name: k.Name, Why: fmt.Sprintf(
				"a pod in Kubernetes cluster %s gets %s if no entry matches the pod, or if its entry keeps the "+
					"default ID",
				k.Name, k.DefaultID)})
			s.decideSource(out[len(out)-1], &identity.Entry{
				ID: identity.DefaultEntryID(k.Name), SPIFFEID: s.cfg.TrustDomain.IDString() + k.DefaultID,
			}, id)
		}
	}
	for _, a := range s.cfg.State.ACMEAccounts() {
		if a.SPIFFEID == id {
			out = append(out, &source{Kind: "acme", Name: a.Name, Why: "the clients of this ACME account can order " +
				"certificates with this ID"})
			s.decideSource(out[len(out)-1], nil, id)
		}
	}
	if a, ok := s.cfg.State.Agent(id); ok {
		out = append(out, &source{Kind: "agent", Name: id, Why: "this is the ID of an agent (" + agentDetail(a) + ")"})
	}
	for _, m := range s.cfg.State.Members() {
		if own, err := identity.MemberID(s.cfg.TrustDomain, m.ID); err == nil && own.String() == id {
			out = append(out, &source{Kind: "member", Name: m.ID, Why: "this is the ID of the member at " + m.Address})
		}
	}
	return out
}

func isTemplate(id string) bool { return strings.Contains(id, "{") }

// beginsLike rules out most entries without parsing their templates.
func beginsLike(template, id string) bool {
	fixed, _, more := strings.Cut(template, "{")
	return template == id || more && strings.HasPrefix(id, fixed)
}

func mayGive(template string, sel []identity.Selector, id string) bool {
	return template == id || beginsLike(template, id) && access.MayGive(template, sel, identity.Pattern(id))
}

func (s *Service) entrySource(e *identity.Entry) *source {
	out := &source{Kind: "entry", Name: e.ID, Entry: api.EntryToWire(e)}
	with := strings.Join(out.Entry.Selectors, " and ")
	out.Why = "a workload with " + with + " gets this ID"
	if isTemplate(e.SPIFFEID) {
		out.Kind, out.Why = "template", "a workload with "+with+" gets "+e.SPIFFEID
	}
	if e.Expired(s.cfg.Now()) {
		out.Withheld = true
		out.Why = "the entry expired at " + e.ExpiresAt.UTC().Format(time.RFC3339) + ", and no longer grants this ID"
	}
	return out
}

func forPods(x *source) bool {
	return x.Kind == "default" ||
		slices.ContainsFunc(x.Entry.GetSelectors(), func(s string) bool { return strings.HasPrefix(s, "k8s:") })
}

type pod = adminv1.DescribeIdentityResponse_Pod

func podsOf(id string, clusters []*directory.Inventory, sources []*source) (out []*pod) {
	for _, c := range clusters {
		for _, p := range c.Pods {
			if slices.Contains(p.IDs, id) {
				out = append(out, &pod{
					Cluster: c.Cluster, Namespace: p.Namespace, Name: p.Name, ServiceAccount: p.Account, Node: p.Node,
				})
				if len(sources) == 1 { // otherwise only its SVIDs tell which entry it was
					out[len(out)-1].Entry = sources[0].Entry.GetId()
				}
			}
		}
	}
	slices.SortFunc(out, func(a, b *pod) int {
		return cmp.Or(cmp.Compare(a.Cluster, b.Cluster), cmp.Compare(a.Namespace, b.Namespace),
			cmp.Compare(a.Name, b.Name))
	})
	return out
}

// addRules lists the intentions that name the ID, denials first.
func (s *Service) addRules(d *description) {
	var outbound, inbound []*identity.Intention
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Intention
		page, after = s.cfg.State.Intentions(after, 1000)
		for _, r := range page {
			if r.From.Matches(d.Id) {
				outbound = append(outbound, r)
			}
			if r.To.Matches(d.Id) {
				inbound = append(inbound, r)
			}
		}
	}
	denialsFirst := func(a, b *identity.Intention) int {
		return trueFirst(a.Action == identity.Deny, b.Action == identity.Deny)
	}
	slices.SortStableFunc(outbound, denialsFirst)
	slices.SortStableFunc(inbound, denialsFirst)
	for _, r := range first(d, "outbound intentions", outbound) {
		d.Outbound = append(d.Outbound, api.IntentionToWire(r))
	}
	for _, r := range first(d, "inbound intentions", inbound) {
		d.Inbound = append(d.Inbound, api.IntentionToWire(r))
	}
}
