package status

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/hostnames"
)

// This file judges the calls that leave the mesh.
//
// A record names its caller only by SPIFFE ID, but an annotation belongs to one workload. If a Deployment and a CronJob
// share an ID, the Deployment's allowed calls say nothing about the next Job. So a call is settled only when every
// workload that may have made it lists the destination.

// confirmTime is how long calls to a newly listed name must have passed after the last one that did not.
const confirmTime = time.Minute

// longestRollout is how long a workload's old pods may go on calling beside its new ones.
const longestRollout = time.Hour

// outsideCallers returns the workloads whose proxies may have recorded the call.
func (x *index) outsideCallers(n *Namespace, c *Call) []holder {
	return slices.DeleteFunc(x.holdersIn(n, c.FromID), func(h holder) bool {
		return newWorkload(h.MeshWorkload).Meshed == 0
	})
}

// settledOutside says why restricted egress will not deny a call again, if that is known. c.Settled has what the
// records alone say.
func (x *index) settledOutside(n *Namespace, c *Call) string {
	callers, passed := x.outsideCallers(n, c), c.Settled == allowedSince
	switch {
	case !c.Denied && !c.StrictDenies:
		return ""
	case passed && (c.passedByRule || len(callers) == 0): // An intention holds for all workloads with the ID.
		return allowedSince
	case x.hasJoined(n.Cluster, c.To):
		return cmp.Or(c.Settled, "is in the mesh now")
	case slices.ContainsFunc(callers, holder.GetEgressDiffers), outlastsRollouts(c, callers):
		return ""
	case x.listsOnlySomePods(c, callers) && c.passed.last.Sub(c.Last) <= confirmTime:
		return "" // A pod that starts may connect to an unlisted pod, and to a listed one a moment later.
	case passed && len(callers) == 1 && x.mayStillPass(callers[0], c):
		return allowedSince
	}

	skips := func(h holder) bool { return slices.Contains(h.SkipOutbound, uint32(c.Port)) }
	_, isHost := hostnames.FromPeer(c.To)
	switch {
	case len(x.standingRules(c)) > 0 && !passed && !all(callers, skips):
		return ""
	case all(callers, func(h holder) bool { return x.listsDestination(h, c) }):
		return cmp.Or(c.Settled, "an annotation allows it now")
	case x.allListWhatPassed(c, callers):
		return allowedSince
	case !all(callers, func(h holder) bool { return x.lists(h, c, callers) }):
		return ""
	case !isHost:
		return calledByName
	case c.hasPassedSince(): // Only a proxy can tell whether a listed name works.
		return allowedSince
	}
	return ""
}

func (c *Call) hasPassedSince() bool {
	return c.passed.first.After(c.Last) || c.passed.last.Sub(c.Last) > confirmTime
}

// lackedAnnotation reports whether the last denial was only for want of an annotation.
func (c *Call) lackedAnnotation() bool {
	unlisted := c.StrictDenies || c.Reason == mesh.ReasonNotListed || c.Reason == hostnames.ReasonOtherAddress
	return unlisted && c.Last.After(c.ruled)
}

// mayStillPass reports whether the only caller still has what may have allowed its later calls, because an annotation
// can be rolled back.
func (x *index) mayStillPass(h holder, c *Call) bool {
	byEndpoint := slices.ContainsFunc(h.listedOthers(), func(o mesh.Outside) bool {
		return x.mayBeEndpoint(h.cluster, c, o.Service)
	})
	return !c.lackedAnnotation() || x.lists(h, c, []holder{h}) || byEndpoint
}

// mayBeEndpoint reports whether the call may have gone to an endpoint of the Service. Such a record names only a pod or
// an address, and an admin with a scope does not see the Services of other teams.
func (x *index) mayBeEndpoint(cluster string, c *Call, s mesh.Service) bool {
	if namespace, _, isPod := strings.Cut(c.To, "/"); isPod {
		known := x.servicesOf(cluster, c.To)
		return slices.Contains(known, s) || (len(known) == 0 && s.Namespace == namespace)
	}
	return s != (mesh.Service{}) && (isAddress(c.To) || c.To == identity.Folded)
}

// allListWhatPassed settles a call whose record cannot be compared with the annotations. An endpoint's record has no
// Service, and that of a pod or a Service has no address. But if a call has passed since the last rollout, and every
// caller lists every item that may have allowed it, then the calls of all of them pass.
func (x *index) allListWhatPassed(c *Call, callers []holder) bool {
	_, isHost := hostnames.FromPeer(c.To)
	if isHost || c.To == identity.Folded || c.passedByRule || !c.hasPassedSince() {
		return false
	}

	var items []mesh.Outside
	for _, h := range callers {
		// If this caller is known to list the destination, the calls that passed say nothing about the others.
		if x.lists(h, c, callers) || !c.passed.last.After(api.TimeFromWire(h.RolledOutAt)) {
			return false
		}
		for _, o := range h.listedOthers() {
			if x.mayBeEndpoint(h.cluster, c, o.Service) || (!isAddress(c.To) && c.mayBeInRange(o)) {
				items = append(items, o)
			}
		}
	}

	return all(callers, func(h holder) bool {
		own := h.listedOthers()
		return all(items, func(o mesh.Outside) bool { return slices.Contains(own, o) })
	})
}

// mayBeInRange reports whether an annotation's item allows some addresses on the call's port.
func (c *Call) mayBeInRange(o mesh.Outside) bool {
	return o.Service == (mesh.Service{}) && (o.Port == 0 || o.Port == c.Port)
}

// outlastsRollouts reports whether the call lacked an annotation even after all its known callers had one. Whatever
// those list, they have then not cured it.
//
// Every new pod moves RolledOutAt, so a restart would hide last night's Job if the member does not remember it. But
// with only one known caller, the records also show since when that caller has listed the destination.
func outlastsRollouts(c *Call, callers []holder) bool {
	listedLongBefore := len(callers) == 1 && !c.firstListed.IsZero() && c.Last.Sub(c.firstListed) > longestRollout
	rolledOut := all(callers, func(h holder) bool { return rolledOutBefore(h.MeshWorkload, c.Last) })
	return c.lackedAnnotation() && (listedLongBefore || rolledOut)
}

// lists reports whether either annotation of one of the call's callers has the destination.
func (x *index) lists(h holder, c *Call, callers []holder) bool {
	return x.listsDestination(h, c) || x.listsHost(h, c) || x.listsRangeOfHost(h, c, callers)
}

// listsDestination reports whether the workload skips the call's port, or lists its address or Service.
func (x *index) listsDestination(h holder, c *Call) bool {
	return h.listsAmong(c, x.servicesOf(h.cluster, c.To))
}

// listsOnlySomePods reports whether a caller lists the destination only by Services that select some of its pods, such
// as the primary. The record names the workload, so only further calls show whether the caller needs the other pods.
func (x *index) listsOnlySomePods(c *Call, callers []holder) bool {
	return slices.ContainsFunc(callers, func(h holder) bool {
		whole, partial := x.splitServicesOf(h.cluster, c.To)
		return h.listsAmong(c, partial) && !h.listsAmong(c, whole)
	})
}

// listsAmong is listsDestination for a destination that belongs to these Services.
func (h holder) listsAmong(c *Call, services []mesh.Service) bool {
	addr, _ := netip.ParseAddr(c.To)
	matches := func(o mesh.Outside) bool { return o.Matches(netip.AddrPortFrom(addr, c.Port), services) }
	return slices.Contains(h.SkipOutbound, uint32(c.Port)) || slices.ContainsFunc(h.listedOthers(), matches)
}

// listedOthers leaves out what is not valid or has no effect, because the advice repeats the rest.
func (h holder) listedOthers() (out []mesh.Outside) {
	for _, text := range h.Outside {
		var o mesh.Outside
		if o.UnmarshalText([]byte(text)) == nil && h.Ineffective[text] == "" {
			out = append(out, o)
		}
	}
	return out
}

// hasJoined reports whether all pods behind a peer have the proxy now.
func (x *index) hasJoined(cluster, peer string) bool {
	behind := []string{peer}
	if s, err := mesh.ParseService(peer); err == nil {
		behind = nil
		for _, v := range x.namespaces[place{cluster, s.Namespace}].GetServices() {
			for _, name := range v.Workloads {
				if v.Name == s.Name {
					behind = append(behind, s.Namespace+"/"+name)
				}
			}
		}
	}
	return all(behind, func(name string) bool {
		w := x.workload(cluster, name)
		return allMeshed(w) && len(w.SkipInbound) == 0
	})
}

// servicesOf returns the Service that a peer names, or those that are known to select its workload. A Service
// that selects only some of the pods, such as one broker or a primary, comes last, because the advice takes the first.
func (x *index) servicesOf(cluster, peer string) []mesh.Service {
	whole, partial := x.splitServicesOf(cluster, peer)
	return append(whole, partial...)
}

func (x *index) splitServicesOf(cluster, peer string) (whole, partial []mesh.Service) {
	if s, err := mesh.ParseService(peer); err == nil {
		return []mesh.Service{s}, nil
	}

	namespace, workload, _ := strings.Cut(peer, "/")
	for _, v := range x.namespaces[place{cluster, namespace}].GetServices() {
		s, err := mesh.ParseService(v.Name + "." + namespace)
		switch {
		case err != nil, !slices.Contains(v.Workloads, workload):
		case v.Pods < x.workload(cluster, peer).GetPods():
			partial = append(partial, s)
		default:
			whole = append(whole, s)
		}
	}
	return whole, partial
}

// standingRules returns the intentions that have denied the call, and may do so again. An admin with a scope may not
// see them, so one that is not listed counts until a later call has done without it.
func (x *index) standingRules(c *Call) []string {
	return slices.DeleteFunc(slices.Clone(c.Rules), func(id string) bool {
		if r := x.rules.byID[id]; r != nil {
			return r.Expired(x.now)
		}
		return c.unruled.After(c.ruled)
	})
}

// deniesAnyEgress reports whether an intention denies the call, even with permissive egress.
func (x *index) deniesAnyEgress(c *Call) bool {
	return slices.ContainsFunc(x.standingRules(c), func(id string) bool {
		r := x.rules.byID[id]
		return r == nil || !r.Shadow
	})
}

// outsideFindings has one for each annotation that a workload needs, and one for each call that none would allow.
func (x *index) outsideFindings(n *Namespace, calls []*Call) (out []finding) {
	type annotation struct {
		of     string // the workload, or else the caller's ID
		ofHost bool
	}
	needs := map[annotation]*unlistedCalls{}

	for _, c := range calls {
		callers := x.outsideCallers(n, c)
		lacking := slices.DeleteFunc(slices.Clone(callers), func(h holder) bool { return x.lists(h, c, callers) })
		name, isHost := hostnames.FromPeer(c.To)
		item, listable := x.itemFor(n.Cluster, c)
		switch {
		case len(x.standingRules(c)) > 0:
			out = append(out, blockedCall{c, deniedByIntention})
			continue
		case !isHost && !listable:
			out = append(out, blockedCall{c, noServiceKnown})
			continue
		case len(callers) == 0:
			lacking = []holder{{}}
		case len(lacking) == 0:
			out = append(out, blockedCall{c, x.whyStillDenied(c, callers, isHost)})
		}

		for _, h := range lacking {
			key := annotation{cmp.Or(h.GetName(), c.FromID), isHost}
			need := needs[key]
			if need == nil {
				need = newUnlistedCalls(c, h, isHost)
				needs[key], out = need, append(out, need)
			}
			need.shared = need.shared || len(callers) > 1
			if isHost {
				need.hosts = append(need.hosts, mesh.OutsideHost{Name: name, Port: c.Port}.String())
			} else {
				need.others = append(need.others, item)
			}
		}
	}

	for key, need := range needs {
		if names := needs[annotation{key.of, true}]; names != nil {
			need.awaitsNames = starCovers(need.others, names.hosts)
		}
	}
	return out
}

// starCovers reports whether the addresses among others are so many that their annotation would open the whole port of
// one of the hosts. Folded records do not count, because no name can settle them.
func starCovers(others []mesh.Outside, hosts []string) bool {
	items := outsideTexts(slices.DeleteFunc(slices.Clone(others), func(o mesh.Outside) bool {
		return !o.Range.IsValid()
	}))
	return slices.ContainsFunc(hosts, func(host string) bool {
		_, port, _ := strings.Cut(host, ":")
		return slices.Contains(items, "*:"+port)
	})
}

// whyStillDenied explains a call that is not settled, although all its callers list the destination.
func (x *index) whyStillDenied(c *Call, callers []holder, isHost bool) blockCause {
	switch {
	case slices.ContainsFunc(callers, holder.GetEgressDiffers):
		return rolloutUnfinished
	case isHost && (c.passed.last.IsZero() || !outlastsRollouts(c, callers)):
		return hostUnconfirmed
	case x.listsOnlySomePods(c, callers):
		return somePodsListed
	}
	return callerUnknown
}

// newUnlistedCalls keeps the workload's own items, because the new annotation replaces the old one. It takes none from
// other workloads with the same ID, whose permissions must not spread.
func newUnlistedCalls(c *Call, h holder, ofHosts bool) *unlistedCalls {
	need := &unlistedCalls{from: c.From}
	if h.MeshWorkload == nil {
		return need
	}

	need.workload, need.job = h.namespace+"/"+h.Name, h.Job || h.finished
	if ofHosts {
		for _, host := range h.listedHosts() {
			need.kept = append(need.kept, host.String())
		}
		return need
	}
	for _, o := range h.listedOthers() {
		text, _ := o.MarshalText() // It cannot fail.
		need.kept = append(need.kept, string(text))
	}
	return need
}

// itemFor returns the item of mesh.AnnotationOutside that allows the call, if the record is enough for one.
func (x *index) itemFor(cluster string, c *Call) (_ mesh.Outside, ok bool) {
	if services := x.servicesOf(cluster, c.To); len(services) > 0 {
		return mesh.Outside{Service: services[0], Port: c.Port}, true
	}
	if addr, err := netip.ParseAddr(c.To); err == nil {
		return mesh.Outside{Range: netip.PrefixFrom(addr.WithZone(""), addr.BitLen()), Port: c.Port}, true
	}
	return mesh.Outside{Port: c.Port}, c.To == identity.Folded && c.Port != 0
}

// outsideTexts returns the items of an annotation, sorted, so that those with a star come first.
func outsideTexts(needs []mesh.Outside) (out []string) {
	addresses := map[uint16]int{}
	seen := map[mesh.Outside]bool{}
	for _, o := range needs {
		if o == (mesh.Outside{Port: o.Port}) {
			addresses[o.Port] += maxAddresses + 1
		} else if o.Range.IsValid() && !seen[o] {
			addresses[o.Port]++
		}
		seen[o] = true
	}
	for o := range seen {
		if addresses[o.Port] > maxAddresses {
			o = mesh.Outside{Port: o.Port}
		}
		text, _ := o.MarshalText()
		out = append(out, string(text))
	}
	slices.Sort(out)
	return slices.Compact(out)
}
