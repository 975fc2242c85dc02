package access

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// ExaminePowers reports admin and downstream entries with looser selectors than a new entry may have. Those keep
// working for their earlier workloads.
func (s *Service) ExaminePowers(_ context.Context, x *checks.Report) {
	configured := map[string]bool{}
	for id := range s.cfg.AdminRoles {
		configured[id.String()] = true
	}
	for after := ""; ; {
		page, next := s.cfg.State.Entries(after, 1000)
		for _, e := range page {
			if !e.Powerful() && !configured[e.SPIFFEID] { // nearly all, so this must be cheap
				if e.NamesProvider() && !e.Expired(x.Now) && s.checkGuardedEntry(e) != nil {
					x.Put(finding.Finding{
						Severity: checks.Error,
						Subject:  place.Entry(e.ID),
						Problem: "the entry cannot issue IDs that a guarded secret policy protects, because " +
							s.openToOthers(e),
						Remedy: "delete the entry, or narrow it: `countersign entry update " + shellword.Quote(e.ID) +
							" --add-selector SELECTOR`",
					})
				}
				continue
			}
			why := s.loose(e)
			if why == "" || e.Expired(x.Now) {
				continue
			}
			if e.NamesProvider() {
				x.Put(finding.Finding{
					Severity: checks.Error,
					Subject:  place.Entry(e.ID),
					Problem:  "this admin entry issues no SVIDs, because " + why,
					Remedy: "delete the entry, or narrow it: `countersign entry update " + shellword.Quote(e.ID) +
						" --add-selector SELECTOR`",
				})
				continue
			}
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Entry(e.ID),
				Problem: fmt.Sprintf("the entry issues %s, which has admin or downstream privileges. "+
					"It works only for Kubernetes clusters and agents that were registered before the upgrade, "+
					"because %s", e.SPIFFEID, why),
				Remedy: s.tighteningAdvice(e),
			})
		}
		if after = next; after == "" {
			return
		}
	}
}

// tighteningAdvice tells an operator how to bind an entry to a kube cluster or agent. It gives the whole command if
// there is only one candidate.
func (s *Service) tighteningAdvice(e *identity.Entry) string {
	selectors, rest := "", " --id "+e.SPIFFEID
	var agents []identity.Selector // that the entry names
	pod, kubeAgent := false, false
	for _, s := range e.Selectors {
		selectors += " -s " + shellword.Quote(string(s))
		pod = pod || strings.HasPrefix(string(s), "k8s:")
		kubeAgent = kubeAgent || s == "agent:kind:kube"
		if strings.HasPrefix(string(s), "agent:") {
			agents = append(agents, s)
		}
	}
	if role := e.Power(); role != "" {
		rest += " --admin-role " + string(role)
	}
	if e.Downstream {
		rest += " --downstream"
	}
	what, add, names := "Kubernetes cluster", " -s k8s:cluster:", []string(nil)
	switch {
	case pod || kubeAgent:
		for _, k := range s.cfg.State.KubeClusters() {
			names = append(names, k.Name)
		}
		if !pod {
			add = " -s agent:kube-cluster:"
		}
	default:
		what, add = "agent", " -s agent:id:"
		for _, a := range s.ActiveAgents() {
			if identity.Subset(agents, a.Selectors) {
				names = append(names, a.ID)
			}
		}
	}
	update := "countersign entry update " + e.ID + " --add-selector" + strings.TrimPrefix(add, " -s")
	if len(names) == 1 {
		return "limit the entry to its " + what + ": `" + update + shellword.Quote(names[0]) + "`"
	}
	slices.Sort(names)
	some := strings.Join(names[:min(len(names), 3)], ", ")
	if len(names) > 3 {
		some += fmt.Sprintf(" and %d more", len(names)-3)
	}
	some = cmp.Or(some, "none is registered now")
	return fmt.Sprintf(
		"limit the entry to the intended %s (%s): `%sNAME`. For each additional one, run: `countersign entry "+
			"create%s%sNAME%s`", what, some, update, selectors, add, rest)
}
