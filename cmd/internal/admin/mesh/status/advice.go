package status

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/mesh/intention"
)

// This file judges pods and their plaintext callers. Following the advice must not break a call that works. So
// whatever moves a call from plaintext to mutual TLS also adds the rule for that call to Namespace.First.

func (n *Namespace) addFirst(command string) {
	if command != "" {
		n.first[command] = true
	}
}

// namespacePattern returns the pattern for all IDs of a namespace, if like is an ID of the same cluster that ends
// as the default one does.
func namespacePattern(like, namespace string) string {
	prefix, rest, _ := strings.Cut(like, "/ns/")
	parts := strings.Split(rest, "/")
	if !callers.IsExactID(like) || !mesh.IsLabel(namespace) || len(parts) != 3 || parts[1] != "sa" {
		return ""
	}
	return prefix + "/ns/" + namespace + "/*"
}

// wideCommand lets the whole trust domain call an ID.
func wideCommand(to string) string {
	id, err := spiffeid.FromString(to)
	if err != nil || id.Path() == "" {
		return ""
	}
	return fmt.Sprintf("countersign intention create --from %s --to '%s' --allow --note 'narrow this before strict'",
		id.TrustDomain().IDString(), to)
}

// allowAnybody adds a wide rule for an ID whose pods get the proxy, because nobody has recorded who calls
// them. Outside strict mode, anybody can call them without a rule anyway. But the rule must not open a strict
// namespace that has the same IDs, such as one of the same name in another cluster.
func (x *index) allowAnybody(n *Namespace, to string) {
	strict := func(h holder) bool { return mesh.IsStrict(x.namespaces[h.place].Label) }
	if slices.ContainsFunc(x.holders[to], strict) {
		return
	}
	if x.rules.wide.Decide(intention.Query{From: to, To: to}, x.now).Verdict != intention.Allowed {
		n.addFirst(wideCommand(to))
	}
}

// allowCall adds the rule for a call from an ID or a namespace's pattern, unless a narrow rule decides it already.
func (x *index) allowCall(n *Namespace, from, to string, port uint16) {
	if !(callers.Need{From: from, To: to, Port: port}).IsMissing(x.rules.narrow, x.now) {
		return
	}
	prefix, isPattern := strings.CutSuffix(from, "/*")
	command := allowCommand(prefix, to, port, "")
	if isPattern {
		command = strings.Replace(command, prefix, "'"+from+"'", 1)
	}
	n.addFirst(command)
}

// allowCaller adds the rules for a plaintext call. If the members have not listed the caller's IDs, as for a Job that
// they did not see run, the rule is for its whole namespace.
func (x *index) allowCaller(n *Namespace, r route) {
	sources := x.callers.Workload(n.Cluster, r.peer).GetIds()
	if len(sources) == 0 {
		namespace, _, _ := strings.Cut(r.peer, "/")
		sources = []string{namespacePattern(r.to, namespace)}
	}
	for _, from := range sources {
		x.allowCall(n, from, r.to, r.port)
	}
}

// allowJoining adds the rules that keep the calls from and to a workload working once it has the proxy.
func (x *index) allowJoining(n *Namespace, namespace, workload string) {
	name := namespace + "/" + workload
	for _, id := range x.workload(n.Cluster, name).GetIds() {
		x.allowAnybody(n, id)
	}
	for _, r := range x.plain[place{n.Cluster, namespace}] {
		if r.peer == name {
			x.allowCaller(n, r)
		}
	}
}

// allowNamespace is allowJoining for a whole namespace.
func (x *index) allowNamespace(n *Namespace, namespace string) {
	at := place{n.Cluster, namespace}
	for _, w := range x.namespaces[at].GetWorkloads() {
		for _, id := range w.Ids {
			x.allowAnybody(n, id)
		}
	}
	for _, r := range x.plain[at] {
		x.allowCaller(n, r)
	}
}

// podFindings has one for each reason why pods of a workload have no proxy, or none that works. For pods that opt out,
// it adds a note instead.
func (x *index) podFindings(n *Namespace) (out []finding) {
	missing := proxyMissing
	if n.Mode == mesh.Strict {
		missing = proxyMissingInStrict
	}

	for _, w := range n.Workloads {
		name := n.Name + "/" + w.Name
		isMixed := func(s Service) bool { return s.Meshed > 0 && slices.Contains(s.Workloads, w.Name) }
		for _, u := range w.Unready {
			out = append(out, faultyPods{name, proxyUnready, u})
		}
		for _, u := range w.Unmeshed {
			switch {
			case !u.OptedOut:
				out = append(out, faultyPods{name, missing, u})
			case slices.ContainsFunc(n.Services, isMixed):
				out = append(out, faultyPods{name, optedOutBesideProxies, u})
			default:
				n.Notes = append(n.Notes, noteOfOptOut(name, u))
				continue
			}
			x.allowJoining(n, n.Name, w.Name)
		}
	}
	return out
}

// otherMeshFindings counts a finished Job only if it had both proxies. Otherwise it ran before its namespace moved.
func (x *index) otherMeshFindings(n *Namespace) (out []finding) {
	workloads := slices.Clone(n.listed.Workloads)
	for _, job := range n.listed.Finished {
		if allMeshed(job) && x.ranInWindow(job) {
			workloads = append(workloads, job)
		}
	}

	for _, w := range workloads {
		for _, u := range w.OtherMesh {
			out = append(out, faultyPods{n.Name + "/" + w.Name, hasOtherMesh, newUnmeshed(u)})
		}
	}
	return out
}

func (h holder) acceptsPlaintext(port uint32) bool {
	return slices.Contains(h.Permissive, port) || slices.Contains(h.SkipInbound, port)
}

// plainFindings has one for each caller that can join the mesh, and one for each port that others call.
func (x *index) plainFindings(n *Namespace, calls []*Call) (out []finding) {
	type target struct {
		id   string
		port uint16
	}
	var order []*Call
	strangers := map[target][]string{}
	for _, c := range calls {
		namespace, _, isPod := strings.Cut(c.From, "/")
		at := target{c.ToID, c.Port}
		if !isPod || x.isExempt(n.Cluster, namespace) {
			if strangers[at] == nil {
				order = append(order, c)
			}
			strangers[at] = append(strangers[at], c.From)
		} else {
			out = append(out, plainCaller{c, namespace, x.judgeCaller(n, c)})
		}
	}

	ports := callbackPorts(n)
	for _, c := range order {
		port := plainPort{
			to: c.To, workload: c.To, port: uint32(c.Port), callers: slices.Compact(strangers[target{c.ToID, c.Port}]),
		}
		servers := slices.DeleteFunc(x.servers(n, c.ToID, c.Port), func(h holder) bool {
			return h.acceptsPlaintext(port.port)
		})
		if len(servers) == 1 {
			port.workload, port.known = n.Name+"/"+servers[0].Name, true
		}
		ports = append(ports, port)
	}
	return append(out, x.portFindings(n, ports)...)
}

// callbackPorts has one for each port that the API server calls, however many webhooks it serves.
func callbackPorts(n *Namespace) (ports []plainPort) {
	for _, c := range n.listed.Callbacks {
		if c.Workload == "" {
			continue
		}
		workload := n.Name + "/" + c.Workload
		i := slices.IndexFunc(ports, func(p plainPort) bool { return p.workload == workload && p.port == c.Port })
		if i < 0 {
			i, ports = len(ports), append(ports, plainPort{workload: workload, port: c.Port, known: true})
		}
		ports[i].purposes = append(ports[i].purposes, c.Purpose)
	}
	slices.SortFunc(ports, func(a, b plainPort) int {
		return cmp.Or(cmp.Compare(a.port, b.port), cmp.Compare(a.workload, b.workload))
	})
	return ports
}

// portFindings gives all findings of one workload the same annotation, because it replaces the one that is there.
func (x *index) portFindings(n *Namespace, ports []plainPort) (out []finding) {
	needed := map[string][]uint32{}
	for _, p := range ports {
		if p.port != 0 {
			needed[p.workload] = append(needed[p.workload], p.port)
		}
	}

	for _, p := range ports {
		list := needed[p.workload]
		if p.known {
			list = slices.Concat(list, x.workload(n.Cluster, p.workload).GetPermissive())
		}
		p.ports = slices.Compact(slices.Sorted(slices.Values(list)))
		out = append(out, p)
	}
	return out
}

// judgeCaller says why a pod calls in plaintext, and adds the intentions that it needs to join the mesh.
func (x *index) judgeCaller(n *Namespace, c *Call) plainCause {
	namespace, name, _ := strings.Cut(c.From, "/")
	home, w := x.namespaces[place{n.Cluster, namespace}], x.callers.Workload(n.Cluster, c.From)
	if home == nil { // It may be Countersign's own namespace, or make calls that this admin cannot see.
		return callerHidden
	}

	x.allowCaller(n, route{peer: c.From, to: c.ToID, port: c.Port})
	switch {
	case home.Label == "":
		x.allowNamespace(n, namespace)
		return callerUnlabelled
	case allMeshed(w) && len(w.SkipOutbound) > 0:
		return callerSkipsPort
	case allMeshed(w):
		return callerGoesAround
	}

	x.allowJoining(n, namespace, name)
	if w == nil || (x.callers.IsFinished(n.Cluster, c.From) && w.Joining > 0) {
		return callerHasNoPod
	}
	return callerLacksProxy
}
