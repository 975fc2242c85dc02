package spire

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// The model follows SPIRE's server and agent, and shares no code with the translation.

type modelEntry struct {
	id, path, parent, hint string
	selectors              []string
	created, expires       int
}

// modelNode is a machine, as SPIRE's agent and as ours.
type modelNode struct {
	id            string
	theirs, ours  []string
	cluster, node string
}

func kubeNode(cluster, node, namespace string) modelNode {
	return modelNode{
		id: "/spire/agent/k8s_psat/" + cluster + "/" + node, cluster: cluster, node: node,
		theirs: []string{
			"k8s_psat:cluster:" + cluster, "k8s_psat:agent_node_name:" + node, "k8s_psat:agent_ns:" + namespace,
		},
		ours: []string{"agent:kind:kube", "agent:kube-cluster:" + cluster, "agent:kube-node:" + node},
	}
}

func modelNodes(oneAccount bool) []modelNode {
	nodes := []modelNode{
		kubeNode("east", "n1", "spire"), kubeNode("east", "n2", "spire"), kubeNode("west", "n1", "spire"),
	}
	if !oneAccount {
		nodes = append(nodes, kubeNode("east", "n3", "other"))
	}
	for _, n := range []string{"1", "2"} {
		nodes = append(nodes, modelNode{
			id:     "/spire/agent/x509pop/" + n,
			theirs: []string{"x509pop:subject:cn:" + n}, ours: []string{"agent:kind:x509pop", "agent:x509-cn:" + n},
		}, modelNode{
			id:     "/spire/agent/aws_iid/7/north/i-" + n,
			theirs: []string{"aws_iid:account_id:7", "aws_iid:instance:id:i-" + n, "aws_iid:tag:n:" + n},
			ours: []string{
				"agent:kind:aws", "agent:aws-account:7", "agent:aws-region:north", "agent:aws-instance:i-" + n,
			},
		}, modelNode{
			id: "/spire/agent/join_token/" + n, ours: []string{"agent:kind:join_token", "agent:label:n:" + n},
		})
	}
	return nodes
}

func hasAll(have, want []string) bool {
	return !slices.ContainsFunc(want, func(s string) bool { return !slices.Contains(have, s) })
}

// spireServes returns the paths of the IDs that SPIRE gives to a workload.
func spireServes(entries []modelEntry, n modelNode, workload []string, now int) (paths []string) {
	entries = slices.DeleteFunc(slices.Clone(entries), func(e modelEntry) bool {
		return e.expires != 0 && e.expires <= now
	})
	parents := []string{n.id}
	for _, e := range entries {
		if e.parent == "/spire/server" && hasAll(append([]string{"spiffe_id:" + td + n.id}, n.theirs...), e.selectors) {
			parents = append(parents, e.path)
		}
	}
	var matching []modelEntry
	for i := 0; i < len(parents); i++ {
		for _, e := range entries {
			if e.parent != parents[i] {
				continue
			}
			if !slices.Contains(parents, e.path) {
				parents = append(parents, e.path)
			}
			if hasAll(workload, e.selectors) {
				matching = append(matching, e)
			}
		}
	}
	for _, e := range matching {
		if e.hint == "" || !slices.ContainsFunc(matching, func(o modelEntry) bool {
			return o.hint == e.hint && (o.created < e.created || o.created == e.created && o.id < e.id)
		}) {
			paths = append(paths, e.path)
		}
	}
	return paths
}

// onlyForPods makes the workloads' entries without a k8s: selector match nobody. They remain parents.
func onlyForPods(entries []modelEntry) []modelEntry {
	entries = slices.Clone(entries)
	for i, e := range entries {
		if e.parent != "/spire/server" && !strings.HasPrefix(e.selectors[0], "k8s:") {
			entries[i].selectors = []string{"none"}
		}
	}
	return entries
}

func weServe(entries []*identity.Entry, n modelNode, workload []string, pod bool, now int) (paths []string) {
	all := slices.Concat(n.ours, workload)
	if pod {
		all = append(all, "k8s:cluster:"+n.cluster, "k8s:node-name:"+n.node)
	}
	var have []identity.Selector
	for _, s := range all {
		have = append(have, identity.Selector(strings.Replace(s, "systemd:id:", "systemd:unit:", 1)))
	}
	have = identity.SortSelectors(have)
	for _, e := range entries {
		if identity.Subset(e.Selectors, have) && !(pod && e.ProcessesOnly()) &&
			(e.ExpiresAt.IsZero() || e.ExpiresAt.Unix() > int64(now)) {
			paths = append(paths, strings.TrimPrefix(e.SPIFFEID, td))
		}
	}
	return paths
}

func pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

func randomEntries(r *rand.Rand, nodes []modelNode) (entries []modelEntry) {
	var parents []string
	for range 1 + r.IntN(3) {
		n := pick(r, nodes...)
		alias := modelEntry{path: pick(r, "/g1", "/g2", "/g3"), parent: "/spire/server"}
		for i, s := range n.theirs {
			if i == 0 || r.IntN(3) == 0 {
				alias.selectors = append(alias.selectors, s)
			}
		}
		if alias.selectors == nil || r.IntN(8) == 0 {
			alias.parent, alias.selectors = pick(r, alias.parent, n.id), []string{"spiffe_id:" + td + n.id}
		}
		entries, parents = append(entries, alias), append(parents, alias.path, alias.path, alias.path)
	}
	parents = append(parents, pick(r, nodes...).id, pick(r, "/a", "/b"))
	for range 1 + r.IntN(4) {
		entries = append(entries, modelEntry{
			path: pick(r, "/a", "/b", "/c"), parent: pick(r, parents...), hint: pick(r, "", "h", "h", "i"),
			selectors: pick(r, []string{"unix:uid:1"}, []string{"unix:uid:2"}, []string{"systemd:id:a.service"},
				[]string{"unix:uid:1", "unix:supplementary_gid:5"}, []string{"unix:supplementary_gid:6"},
				[]string{"k8s:ns:x"}, []string{"k8s:ns:y", "k8s:pod-label:app:a"}, []string{"k8s:pod-label:app:b"},
				[]string{"k8s:ns:x", "unix:uid:2"}, []string{"k8s:pod-image:i"}),
		})
	}
	for i, id := range r.Perm(len(entries)) {
		e := &entries[i]
		e.id, e.created, e.expires = fmt.Sprint(id), r.IntN(3), pick(r, 0, 0, 0, 0, 0, 0, 0, 0, 500, 2000)
	}
	return entries
}

// No workload may get an ID that SPIRE does not give it, now or later. Unless something was left out, it gets all the
// others, except that a pod gets none from an entry without a k8s: selector.
func TestSameIdentitiesAsSPIRE(t *testing.T) {
	workloads := [][]string{
		{"unix:uid:1", "systemd:id:a.service", "unix:supplementary_gid:5", "unix:supplementary_gid:6"},
		{"unix:uid:1"}, {"unix:uid:2", "systemd:id:a.service"},
		{"k8s:ns:x", "k8s:pod-label:app:b", "k8s:pod-image:i", "unix:uid:2"},
		{"k8s:ns:x", "unix:uid:1"}, {"k8s:ns:y", "k8s:pod-label:app:a", "k8s:pod-image:i", "unix:uid:1"},
	}
	const rounds = 2000
	exact, withheld := 0, 0
	for seed := range uint64(rounds) {
		r := rand.New(rand.NewPCG(seed, 0))
		o := Options{Now: time.Unix(1000, 0), IgnoreAgentAccount: r.IntN(2) == 0}
		nodes := modelNodes(o.IgnoreAgentAccount)
		entries := randomEntries(r, nodes)
		var rows []string
		for _, e := range entries {
			fields := fmt.Sprintf(`"id":%q,"hint":%q,"created_at":%d,"expires_at":%d`,
				e.id, e.hint, e.created, e.expires)
			rows = append(rows, row(e.path, e.parent, append([]string{fields}, e.selectors...)...))
		}
		data := export(rows...)
		for _, n := range nodes {
			if n.theirs == nil && strings.Contains(string(data), n.id) {
				o.Parents = append(o.Parents, td+n.id+"="+n.ours[1])
			}
		}
		ours, report, err := Entries("f", data, o)
		if err != nil {
			t.Fatalf("seed %d: %v\n%s", seed, err, data)
		}
		if report.LeftOut == nil && len(ours) > 0 {
			exact++
		} else if strings.Contains(fmt.Sprint(report.LeftOut), "--shared-hints") {
			withheld++
		}
		for _, n := range nodes {
			for _, w := range workloads {
				pod := strings.HasPrefix(w[0], "k8s:")
				if pod && n.cluster == "" {
					continue
				}
				for _, now := range []int{1000, 3000} {
					got, want := weServe(ours, n, w, pod, now), spireServes(entries, n, w, now)
					least := want
					if pod {
						least = spireServes(onlyForPods(entries), n, w, now)
					}
					if !hasAll(want, got) || report.LeftOut == nil && !hasAll(got, least) {
						t.Fatalf("seed %d: %v on %s at %d gets %v from us and %v from SPIRE\n%s\n%q",
							seed, w, n.id, now, got, want, data, report.LeftOut)
					}
				}
			}
		}
	}
	if exact < rounds/10 || withheld < rounds/20 {
		t.Errorf("only %d of %d translations were exact, and %d lacked an entry for its hint", exact, rounds, withheld)
	}
	t.Logf("%d exact, %d with a shared hint", exact, withheld)
}
