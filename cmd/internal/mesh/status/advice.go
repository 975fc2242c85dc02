package status

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh"
)

// This file has the advice about pods and their plaintext callers. Following it must not break a call that works. So
// whatever moves a call from plaintext to mutual TLS also adds the rule for that call to Namespace.First.

func (n *Namespace) addFirst(command string) {
	if command != "" {
		n.first[command] = true
	}
}

// namespacePattern returns the pattern for all IDs of a namespace, if like has the default form of an ID.
func namespacePattern(like, namespace string) string {
	id, err := spiffeid.FromString(like)
	if parts := strings.Split(id.Path(), "/"); err != nil || !mesh.IsLabel(namespace) || len(parts) != 5 ||
		parts[1] != "ns" || parts[3] != "sa" {
		return ""
	}
	return id.TrustDomain().IDString() + "/ns/" + namespace + "/*"
}

// wideCommand lets the whole trust domain call an ID or a namespace's pattern.
func wideCommand(to string) string {
	id, err := spiffeid.FromString(strings.TrimSuffix(to, "/*"))
	if err != nil || id.Path() == "" {
		return ""
	}
	return fmt.Sprintf("countersign intention create --from %s --to '%s' --allow --note 'narrow this before strict'",
		id.TrustDomain().IDString(), to)
}

// allowJoining adds the rules that keep a workload's calls working once it has the proxy. Nobody has recorded who calls
// it, so the rule for that is wide. Outside strict mode, anybody can call it without a rule anyway.
func (x *index) allowJoining(n *Namespace, namespace, workload string, ids []string) {
	strict := func(h holder) bool { return mesh.IsStrict(x.namespaces[h.place].Label) }
	for _, id := range ids {
		if !slices.ContainsFunc(x.holders[id], strict) {
			n.addFirst(wideCommand(id))
		}
		for _, r := range x.plain[namespace] {
			if r.peer == namespace+"/"+workload {
				n.addFirst(allowCommand(id, r.to, r.port, ""))
			}
		}
	}
}

// allowNamespace is allowJoining for the namespace of a call's source, whose IDs the members have not listed. It adds
// nothing unless the destination's ID suggests what they are.
func (x *index) allowNamespace(n *Namespace, namespace string, c *Call) {
	pattern := namespacePattern(c.ToID, namespace)
	if pattern == "" {
		return
	}
	n.addFirst(wideCommand(pattern))
	prefix := strings.TrimSuffix(pattern, "/*")
	for _, r := range append([]route{{to: c.ToID, port: c.Port}}, x.plain[namespace]...) {
		n.addFirst(strings.Replace(allowCommand(prefix, r.to, r.port, ""), prefix, "'"+pattern+"'", 1))
	}
}

// podObstacles has one for each reason why pods of a workload have no proxy, or none that works.
func (x *index) podObstacles(n *Namespace) (out []Obstacle) {
	for _, w := range n.Workloads {
		describe := func(u Unmeshed, fault string) Obstacle {
			return Obstacle{Do: u.Reason, What: fmt.Sprintf("%s/%s has %s %s (%s)", n.Name, w.Name,
				prose.Count(u.Count, "pod", "pods"), fault, strings.Join(firstFew(u.Pods), ", "))}
		}
		for _, u := range w.Unready {
			out = append(out, describe(u, "whose proxy has no identity or is not ready"))
		}
		for _, u := range w.Unmeshed {
			o := describe(u, "without the proxy")
			if n.Mode == mesh.Strict {
				o.Do += ". Strict mode applies as soon as a pod has the proxy, so first allow its callers with an " +
					"intention or a permissive port, and allow its destinations outside the mesh"
			}
			out = append(out, o)
		}
		if len(w.Unmeshed) > 0 {
			x.allowJoining(n, n.Name, w.Name, w.IDs)
		}
	}
	return out
}

func (h holder) acceptsPlaintext(port uint32) bool {
	return slices.Contains(h.Permissive, port) || slices.Contains(h.SkipInbound, port)
}

// portNeed is a port that must stay permissive, because its callers cannot join the mesh.
type portNeed struct {
	what, workload string
	port           uint32 // 0: not recorded
	known          bool   // workload is one workload's name, and not that of several with one ID
}

// plainObstacles has one for each caller that can join the mesh, and one for each port that others call.
func (x *index) plainObstacles(n *Namespace, calls []*Call) (out []Obstacle) {
	type target struct {
		id   string
		port uint16
	}
	var order []*Call
	strangers := map[target][]string{}
	for _, c := range calls {
		namespace, _, isPod := strings.Cut(c.From, "/")
		// Nobody should be told to put the cluster's own parts behind the mesh.
		if at := (target{c.ToID, c.Port}); !isPod || strings.HasPrefix(namespace, "kube-") {
			if strangers[at] == nil {
				order = append(order, c)
			}
			strangers[at] = append(strangers[at], c.From)
		} else if o := x.callerObstacle(n, c); !slices.Contains(out[max(0, len(out)-1):], o) {
			out = append(out, o) // once, even if the call was both accepted and refused
		}
	}
	var needs []portNeed
	for _, c := range order {
		what := fmt.Sprintf("port %s of %s is called in plaintext from %s", portText(c.Port), c.To,
			strings.Join(firstFew(slices.Compact(strangers[target{c.ToID, c.Port}])), ", "))
		need := portNeed{what: what, workload: c.To, port: uint32(c.Port)}
		if servers := slices.DeleteFunc(x.servers(n, c.ToID, c.Port), func(h holder) bool {
			return h.acceptsPlaintext(need.port)
		}); len(servers) == 1 {
			need.workload, need.known = n.Name+"/"+servers[0].Name, true
		}
		needs = append(needs, need)
	}
	return append(out, x.portObstacles(n, append(callbackNeeds(n), needs...))...)
}

// callbackNeeds has one for each port that the API server calls, however many webhooks it serves.
func callbackNeeds(n *Namespace) (needs []portNeed) {
	purposes := map[portNeed][]string{}
	for _, c := range n.callbacks {
		if c.Workload != "" {
			need := portNeed{workload: n.Name + "/" + c.Workload, port: c.Port, known: true}
			purposes[need] = append(purposes[need], c.Purpose)
		}
	}
	for need := range purposes {
		need.what = fmt.Sprintf("the API server has no proxy, and calls port %d of %s for %s", need.port, need.workload,
			strings.Join(firstFew(purposes[need]), ", "))
		needs = append(needs, need)
	}
	slices.SortFunc(needs, func(a, b portNeed) int { return strings.Compare(a.what, b.what) })
	return needs
}

// portObstacles gives all obstacles of one workload the same annotation, because it replaces the one that is there.
func (x *index) portObstacles(n *Namespace, needs []portNeed) (out []Obstacle) {
	ports := map[string][]uint32{}
	for _, need := range needs {
		if need.port != 0 {
			ports[need.workload] = append(ports[need.workload], need.port)
		}
	}
	for _, need := range needs {
		o := Obstacle{What: need.what, Do: "if anyone may call the port, keep it permissive by "}
		list := slices.Clone(ports[need.workload])
		if need.known {
			o.Do += "setting this annotation in the pod template of " + need.workload
			list = append(list, x.workload(n.Cluster, need.workload).GetPermissive()...)
		} else {
			o.Do += "adding it to the annotation of each workload among " + need.workload + " that serves it"
		}
		if slices.Sort(list); need.port != 0 {
			o.Paste = fmt.Sprintf("%s: %q", mesh.AnnotationPermissive, portsText(slices.Compact(list)))
		}
		out = append(out, o)
	}
	return out
}

// callerObstacle says how a pod's plaintext call can join the mesh.
func (x *index) callerObstacle(n *Namespace, c *Call) Obstacle {
	o := Obstacle{What: fmt.Sprintf("%s calls %s on port %s in plaintext", c.From, c.To, portText(c.Port))}
	namespace, name, _ := strings.Cut(c.From, "/")
	w := x.workload(n.Cluster, c.From)
	for _, id := range w.GetIds() {
		n.addFirst(allowCommand(id, c.ToID, c.Port, ""))
	}
	switch {
	case x.namespaces[place{n.Cluster, namespace}].GetLabel() == "":
		o.Do = "add the port to the destination's annotation " + mesh.AnnotationPermissive + ". Or create intentions " +
			"for the calls from and to the caller's namespace, turn the mesh on there, and restart its pods"
		x.allowNamespace(n, namespace, c)
		o.Paste = labelCommand(namespace, mesh.Permissive)
	case allMeshed(w) && len(w.SkipOutbound) > 0:
		o.Do = "allow the call with an intention, and remove the port from the caller's annotation " +
			mesh.AnnotationSkipOutbound
	case allMeshed(w):
		o.Do = "the caller already has the proxy. Allow the call with an intention, and make the caller use the " +
			"Service's DNS name instead of a node port or load balancer. If these calls only happened during a " +
			"rollout, exclude them with a shorter --since"
	default:
		o.Do = "allow the call with an intention, and add the proxy to the caller's pods. If the caller must stay " +
			"outside the mesh, add the port to the destination's annotation " + mesh.AnnotationPermissive
		x.allowJoining(n, namespace, name, w.GetIds())
	}
	return o
}
