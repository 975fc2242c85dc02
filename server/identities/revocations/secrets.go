package revocations

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
)

// A workload gets a secret once, and keeps it beside its key for as long as it runs. So a thief may know every secret
// that the holders of the covered SVIDs have ever read or written, under any of their IDs.

// reportLag is how much later than a read its agent may report it.
const reportLag = 5 * time.Minute

// maxTexts is how many texts a search looks for in each line. With more, it is faster to parse all deliveries.
const maxTexts = 16

// byIDAlone are the kinds of callers whose records name an ID, and not the workload that got the value: clients of
// Vault's port with an SVID, and resources that copy a secret into Kubernetes.
var byIDAlone = []string{"workload", "resource"}

// exposure is what a thief may know.
type exposure struct {
	secrets []string  // sorted
	since   time.Time // when the first of them was read, or the first covered SVID was issued
	ids     []string  // the holders' other SPIFFE IDs, sorted
	gaps    []string
}

// workloadKey tells the workloads in audit records apart. It is empty for a record without one.
func workloadKey(e *audit.Record) string {
	if i := slices.IndexFunc(e.Workload, func(x string) bool { return strings.HasPrefix(x, "k8s:pod-uid:") }); i >= 0 {
		return e.Workload[i] // with or without its agent
	}
	if len(e.Workload) == 0 {
		return ""
	}
	return e.Who.ID + " " + strings.Join(e.Workload, " ")
}

// workloads are those that got a covered SVID, or a secret by the revoked ID.
type workloads struct {
	keys   map[string]bool
	shared []string // the selectors that all of them have
}

func (w *workloads) add(e *audit.Record) {
	key := workloadKey(e)
	if key == "" || len(w.keys) == maxServed {
		return
	}
	if w.keys == nil {
		w.keys, w.shared = map[string]bool{}, slices.Clone(e.Workload)
	}
	w.keys[key] = true
	w.shared = slices.DeleteFunc(w.shared, func(x string) bool { return !slices.Contains(e.Workload, x) })
}

// filter returns a text that all of their records have. The last selector is usually the narrowest.
func (w *workloads) filter() string {
	if len(w.shared) == 0 {
		return ""
	}
	return w.shared[len(w.shared)-1]
}

// exposure searches the audit logs as far as they go back.
func (s *Service) exposure(ctx context.Context, r *revocation.Record, h *history) exposure {
	if r.ID == "" {
		return exposure{}
	}

	agents, gaps := s.agentsOf(r)
	out, names, ids := exposure{since: h.from}, map[string]bool{}, map[string]bool{}
	take := func(e *audit.Record) {
		if !precedes(e, r) {
			return
		}
		ours := isOf(r, e.Who.ID) || slices.Contains(agents, e.Who.ID) || h.workloads.keys[workloadKey(e)]
		if slices.Contains(workloadIssuances, e.Action) {
			if ours && e.Subjects[0] != r.ID && len(ids) < maxServed {
				ids[e.Subjects[0]] = true
			}
			return
		}
		if len(e.Subjects) > 1 {
			ours = ours || isOf(r, e.Subjects[1]) || (ids[e.Subjects[1]] && slices.Contains(byIDAlone, e.Who.Kind))
		}
		if ours && len(names) < maxListed {
			names[e.Subjects[0]] = true
			if out.since.IsZero() || e.Time.Before(out.since) {
				out.since = e.Time
			}
		}
	}

	texts := textsOfHolders(r, h, agents)
	gaps = append(gaps, s.searchHolders(ctx, r, texts, take, workloadIssuances...)...)
	// The index of a log has only IDs, so a search for a selector reads all of it. If the log is too large for that,
	// the reads by the revoked ID can still be found.
	if texts[0] != r.ID && logsearch.TimedOut(gaps) {
		gaps = append(gaps, s.searchHolders(ctx, r, []string{r.ID}, take)...)
	}

	out.ids = slices.Sorted(maps.Keys(ids))
	if len(ids) > 0 {
		gaps = append(gaps, s.searchHolders(ctx, r, out.ids, take)...)
	}
	if len(ids) == maxServed || len(h.workloads.keys) == maxServed {
		gaps = append(gaps, "there are too many workloads to find all secrets that they read. Use \"countersign "+
			"audit query\"")
	}
	out.secrets, out.gaps = slices.Sorted(maps.Keys(names)), gaps
	return out
}

// precedes reports whether a record is of something that happened before a revocation took effect.
//
// The revision that decided a read counts, and not its time. A member that is cut off serves reads until it learns of
// the revocation, and a clock may have been set back since the read. Only a record without such a revision goes by its
// time, as does a reread, which an agent reports afterwards.
func precedes(e *audit.Record, r *revocation.Record) bool {
	if e.Action == audit.RereadSecret || e.Revision == 0 {
		before := audit.Filter{Until: r.CreatedAt.Add(reportLag)}
		return before.Match(e)
	}
	return e.Revision < r.LogIndex()
}

// ever starts a search of all records. Only a query with a start is told which ones retention has removed.
func ever() time.Time { return time.Unix(1, 0) }

// agentsOf returns the IDs of the agents that a record covers, and says which of its holders cannot be searched for.
func (s *Service) agentsOf(r *revocation.Record) (ids, gaps []string) {
	if identity.RoleOf(idOf(r)) != identity.RoleAgent {
		if len(r.Holders) > 0 {
			gaps = []string{"secrets that the pods read are not listed. Replace all secrets that their policies allow"}
		}
		return nil, gaps
	}
	ids = []string{r.ID}
	if !r.Ban {
		return ids, nil
	}
	a, known := s.cfg.State.Agent(r.ID)
	if known {
		for _, other := range s.cfg.State.AgentsOfMachine(a) {
			ids = append(ids, other.ID)
		}
	}
	if !known || a.KubeNode != "" || a.CommonName() != "" {
		gaps = []string{"secrets that the machine read without an agent, or through an evicted agent with another " +
			"ID, are not listed"}
	}
	return ids, gaps
}

// textsOfHolders returns texts of which every record of a covered holder has at least one. The first is the
// revoked ID, unless a selector is needed.
func textsOfHolders(r *revocation.Record, h *history, agents []string) []string {
	switch id := idOf(r); {
	case identity.IsPerson(id):
		return []string{r.ID, id.TrustDomain().IDString() + "/" + identity.ReservedPath + "/person/"}
	case len(agents) > 0:
		return agents
	case len(h.workloads.keys) > 0:
		return []string{h.workloads.filter(), r.ID}
	}
	return []string{r.ID}
}

// searchHolders reads the records that have any of the texts: all deliveries, and the further actions since the day
// before a revocation. A search begins with the oldest records, so that period has its own in case time runs out.
func (s *Service) searchHolders(ctx context.Context, r *revocation.Record, texts []string, each func(*audit.Record),
	further ...audit.Action) (gaps []string) {
	if len(texts) > maxTexts {
		texts = []string{""}
	}
	dayBefore := r.CreatedAt.Add(-identity.MaxX509TTL)
	older, recent := query(ever(), texts[0], deliveries), query(dayBefore, texts[0], slices.Concat(deliveries, further))
	older.Until = recent.Since
	return s.cfg.Logs.SearchWithin(ctx, share(ctx), logsearch.Aliases{Subject: texts[1:]}, each, recent, older)
}
