package callers

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/mesh/intention"
)

// Need is a call that was accepted in plaintext, but whose caller has the proxy or gets it with its next pod. The usual
// case is a pooled connection from the middle of a rollout. The caller's next connection needs an intention.
type Need struct {
	Cluster string    `json:"cluster"`
	Caller  string    `json:"caller"` // NAMESPACE/WORKLOAD
	From    string    `json:"from"`   // the ID that the caller will show; empty: the members did not say
	To      string    `json:"to"`
	Port    uint16    `json:"port"`
	Count   uint64    `json:"count"`
	Last    time.Time `json:"last"`
}

// Needs returns one Need for each ID that a caller is entitled to, because its proxy may use any of them.
func (x *Index) Needs(traffic []identity.Traffic) []Need {
	sums := map[Need]Need{}
	for _, t := range traffic {
		namespace, isPod := namespaceOf(&t.Flow)
		if !isPod || t.Denied || t.Port == 0 || !IsExactID(t.To) {
			continue
		}
		for _, cluster := range x.Clusters(t.To, t.Peer) {
			for _, id := range x.futureIDs(cluster, namespace, t.Peer) {
				key := Need{Cluster: cluster, Caller: t.Peer, From: id, To: t.To, Port: t.Port}
				sum := cmp.Or(sums[key], key)
				sum.Count = min(sum.Count+t.Count, identity.MaxTrafficCount)
				sum.Last = times.Later(sum.Last, t.Last)
				sums[key] = sum
			}
		}
	}
	return slices.SortedFunc(maps.Values(sums), func(a, b Need) int {
		return cmp.Or(cmp.Compare(a.To, b.To), cmp.Compare(a.From, b.From), cmp.Compare(a.Port, b.Port),
			cmp.Compare(a.Caller, b.Caller), cmp.Compare(a.Cluster, b.Cluster))
	})
}

// futureIDs returns nothing for a caller that keeps using plaintext, and one empty ID if the members did not say.
//
// A caller's skipped outbound ports do not excuse it. They apply to the port that it dials, usually a Service's, but
// the record has only the container's port.
func (x *Index) futureIDs(cluster, namespace, caller string) []string {
	n, w := x.namespaces[inCluster{cluster, namespace}], x.Workload(cluster, caller)
	switch {
	case w == nil && n != nil && n.Label == "":
		return nil
	case w != nil && !hasProxy(w) && w.Joining == 0:
		return nil
	}
	ids := slices.DeleteFunc(slices.Clone(w.GetIds()), func(id string) bool { return !IsExactID(id) })
	if len(ids) == 0 {
		return []string{""}
	}
	return ids
}

// IsMissing reports whether the caller's ID is known, and no intention either allows or denies its call.
func (n Need) IsMissing(rules *intention.Set, now time.Time) bool {
	query := intention.Query{From: n.From, To: n.To, Port: n.Port}
	return n.From != "" && rules.Decide(query, now).Reason == intention.ReasonNoRule
}

// Command returns the command that allows the call, or nothing if an intention cannot name the call exactly. Valid IDs
// hold nothing that a shell would read.
func (n Need) Command() string {
	if !IsExactID(n.From) || !IsExactID(n.To) || n.Port == 0 {
		return ""
	}
	return fmt.Sprintf("countersign intention create --from %s --to %s --port %d --allow", n.From, n.To, n.Port)
}

// IsExactID rejects an ID without a path too, because in an intention that means the whole trust domain.
func IsExactID(text string) bool {
	id, err := spiffeid.FromString(text)
	return err == nil && id.Path() != ""
}
