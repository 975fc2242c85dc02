// Package words describes the answers of the admin API, so that the commands and the console say the same. Its results
// hold text that others wrote: the caller makes them printable.
package words

import (
	"cmp"
	"fmt"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// Outside follows the name of a destination without a proxy.
const Outside = " (outside)"

// AgentState says how an agent stands in the cluster. Only the calls that list or get agents ask all members, so
// the agents in other answers have no State, and one that is not connected to this member may not be away.
func AgentState(g *adminv1.Agent) string {
	switch {
	case g.State != "":
		return g.State
	case g.Banned:
		return "banned"
	case g.Connected:
		return "connected"
	}
	return "unknown"
}

// AgentNode returns the agent's Kubernetes node as CLUSTER/NODE, or nothing.
func AgentNode(g *adminv1.Agent) string {
	if g.KubeNode == "" {
		return ""
	}
	return g.KubeCluster + "/" + g.KubeNode
}

// AgentMachine returns the agent's name and address, as far as they are known.
func AgentMachine(g *adminv1.Agent) string {
	if g.Name == "" || g.Address == "" {
		return g.Name + g.Address
	}
	return g.Name + " at " + g.Address
}

// Privileges lists the entry's rights beyond those of an ordinary workload.
func Privileges(e *adminv1.Entry) (out []string) {
	switch {
	case e.AdminRole != "":
		out = append(out, "admin:"+e.AdminRole)
	case e.Admin:
		out = append(out, "admin:"+string(identity.AdminSecurity))
	}
	if e.Downstream {
		out = append(out, "downstream")
	}
	return out
}

// Mismatch says what a workload has in place of an entry's selector. It follows that selector and a comma.
func Mismatch(m *adminv1.ExplainEntriesResponse_Mismatch) string {
	switch {
	case m.Unknown:
		return "but that selector cannot be checked right now"
	case len(m.Has) == 0:
		return "but the workload has no " + identity.Selector(m.Selector).Name() + " selector"
	}
	return "but the workload has " + strings.Join(m.Has, ", ")
}

// FederationState says how the refreshing of a relationship stands.
func FederationState(f *adminv1.FederationRelationship) string {
	st := f.Status
	switch {
	case st == nil:
		return "unknown: " + f.StatusUnknownBecause
	case st.LastError != "":
		return fmt.Sprintf("%s: %s", prose.Count(st.Failures, "failure", "failures"), st.LastError)
	case st.Warning != "":
		return "warning: " + st.Warning
	case st.LastSuccess == nil:
		return "not fetched yet"
	}
	return "ok"
}

// TrafficEnds returns who called, and whom.
func TrafficEnds(f *identity.Flow) (from, to string) {
	switch {
	case f.Kind == identity.TrafficOutside:
		return f.To, f.Peer + Outside
	case f.Peer != "":
		return f.Peer + " (plaintext)", f.To
	}
	return cmp.Or(f.From, "(no identity)"), f.To
}

// TrafficPort returns the port, or a star for ports that were not recorded apart.
func TrafficPort(port uint16) string {
	if port == 0 {
		return identity.Folded
	}
	return fmt.Sprint(port)
}

// TrafficWhat says what a count of traffic counts.
func TrafficWhat(kind identity.TrafficKind, method, path string) string {
	if kind == identity.TrafficOpen || kind == identity.TrafficCut {
		return string(kind) + " connection"
	}
	if kind == identity.TrafficOutside {
		return string(identity.TrafficConnection)
	}
	if kind == identity.TrafficRequest && method == "" {
		return "unparsed request"
	}
	return cmp.Or(strings.TrimSpace(method+" "+path), string(kind))
}
