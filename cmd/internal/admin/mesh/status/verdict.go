package status

import (
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

const (
	recordDelay    = 2 * time.Minute // within which allowed calls are on record
	openReportTime = time.Hour       // within which open connections are reported again
	// recordSkew is how far apart the two ends' records of one connection may be.
	recordSkew = 30 * time.Second
	// maxAddresses is how many addresses of one port a suggested annotation lists, before it has a star instead.
	maxAddresses    = 8
	hasProxyNow     = "has the proxy now"
	deniedInAnyMode = "a rule denies it in any mode"
)

// settledPlain says why a plaintext caller will not call plainly again, if that is known.
func (x *index) settledPlain(n *Namespace, c *Call) string {
	if c.Denied && c.Reason == intention.ReasonDenied {
		return deniedInAnyMode
	}
	w := x.callers.Workload(n.Cluster, c.From)
	if allMeshed(w) && len(w.SkipOutbound) == 0 && !x.goesAround(w, c) && !x.openedAfterRollouts(n, w, c) {
		return hasProxyNow
	}
	return x.settledByPort(n, c)
}

// settledByPort says why strict mode accepts plaintext on the call's port, if it does.
func (x *index) settledByPort(n *Namespace, c *Call) string {
	servers := x.servers(n, c.ToID, c.Port)
	if all(servers, func(h holder) bool { return slices.Contains(h.SkipInbound, uint32(c.Port)) }) {
		return "the port is skipped now"
	}
	if all(servers, func(h holder) bool { return h.acceptsPlaintext(uint32(c.Port)) }) {
		return "the port is permissive"
	}
	return ""
}

// goesAround reports whether a plain call was made long after both ends had been seen with proxies. A rollout does not
// explain that. The caller dials something that its proxy does not know as the destination, such as a load balancer.
func (x *index) goesAround(caller *adminv1.MeshWorkload, c *Call) bool {
	opened := c.opened // A connection from the rollout is reported again each hour, for as long as it is open.
	if opened.IsZero() {
		opened = c.Last
	}
	longBefore := func(id string) bool {
		s, ok := x.proxied[id]
		return ok && opened.Sub(s.first) > settleTime
	}
	// Another workload with the same ID may have had its proxy for longer.
	return longBefore(c.ToID) && all(caller.Ids, func(id string) bool {
		shared := slices.ContainsFunc(x.holders[id], func(h holder) bool { return h.MeshWorkload != caller })
		return longBefore(id) && (!shared || x.now.Sub(opened) < settleTime)
	})
}

// openedAfterRollouts reports whether a plaintext connection was opened when neither end had an old pod any more. It
// notices sooner than goesAround, but cannot replace that rule, because every new pod moves the time of a rollout.
func (x *index) openedAfterRollouts(n *Namespace, caller *adminv1.MeshWorkload, c *Call) bool {
	rolledOut := func(w *adminv1.MeshWorkload) bool { return allMeshed(w) && rolledOutBefore(w, c.opened) }
	backendRolledOut := func(name string) bool { return rolledOut(x.workload(n.Cluster, n.Name+"/"+name)) }

	return rolledOut(caller) && all(x.servers(n, c.ToID, c.Port), func(h holder) bool {
		// Calls to a Service use plaintext until the last of its workloads has the proxy.
		wasMixed := func(s Service) bool {
			return slices.Contains(s.Workloads, h.Name) && !all(s.Workloads, backendRolledOut)
		}
		return rolledOut(h.MeshWorkload) && !slices.ContainsFunc(n.Services, wasMixed)
	})
}

// rolledOutBefore is false if the member does not say when the workload's earlier pods were gone.
func rolledOutBefore(w *adminv1.MeshWorkload, t time.Time) bool {
	return w.RolledOutAt != nil && t.After(api.TimeFromWire(w.RolledOutAt))
}

// plainDoubts names the callers with a proxy whose plaintext calls may not have ended with the rollout. The last one
// may be so recent that the next would not be on record yet. Without that doubt, a call through a load balancer would
// look cured after each restart of either end.
func (x *index) plainDoubts(n *Namespace) []string {
	var recent, unproven []string
	for _, c := range n.Plain {
		switch {
		case c.Settled != hasProxyNow, x.settledByPort(n, c) != "":
		case x.now.Sub(c.opened) < recordDelay:
			recent = append(recent, c.From)
		case x.mayGoAround(n, c):
			unproven = append(unproven, fmt.Sprintf("%s (to %s, port %s)", c.From, c.To, words.TrafficPort(c.Port)))
		}
	}
	return slices.Concat(about(recent, doubtOfRecentPlaintext), about(unproven, doubtOfRoute))
}

// mayGoAround reports whether the caller's own proxy may have sent the plaintext connection to a load balancer, and no
// call with mutual TLS shows otherwise.
//
// A pool opens its connections when its pod starts, or when the destination's pods are replaced. That is always during
// a rollout, so their times cannot tell a call through a load balancer from a leftover.
func (x *index) mayGoAround(n *Namespace, c *Call) bool {
	ids := x.callers.Workload(n.Cluster, c.From).GetIds()
	dialledOut := func(id string) bool {
		s, ok := x.byAddress[id]
		return ok && c.opened.After(s.first.Add(-recordSkew)) && c.opened.Before(s.last.Add(recordSkew))
	}
	isMutual := func(o *Call) bool { return slices.Contains(ids, o.FromID) && o.ToID == c.ToID && o.Port == c.Port }

	return slices.ContainsFunc(ids, dialledOut) && !slices.ContainsFunc(n.Calls, isMutual)
}

// all is false for an empty list, of which nothing is known.
func all[T any](list []T, holds func(T) bool) bool {
	return len(list) > 0 && !slices.ContainsFunc(list, func(v T) bool { return !holds(v) })
}

// readGaps returns since when all members have records, and whether anything else is missing.
func readGaps(gaps []string) (since time.Time, missing bool) {
	for _, gap := range gaps {
		start, ok := api.ParseLogStartGap(gap)
		missing = missing || !ok
		since = times.Later(since, start)
	}
	return since, missing
}

// labelCommand sets the namespace's mode.
func labelCommand(namespace, mode string) string {
	if mode == mesh.Strict { // the other must fail on a strict namespace that the members have not listed
		mode += " --overwrite"
	}
	return labelsCommand(namespace, mesh.Label+"="+mode)
}

// labelsCommand returns nothing for a name that Kubernetes would not have given.
func labelsCommand(namespace, arguments string) string {
	if !mesh.IsLabel(namespace) {
		return ""
	}
	return "kubectl label namespace " + namespace + " " + arguments
}
