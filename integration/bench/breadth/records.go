package breadth

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const (
	trustDomain = "example.org"
	td          = "spiffe://" + trustDomain

	// entriesPerTeam is also the number of a team's intentions.
	entriesPerTeam = 20
)

type object = map[string]any

// manifest is a file for apply, as lists of records by kind.
type manifest map[string][]object

// newManifest describes an installation. Each team has a namespace, a scope, a role binding and an ACME account, with
// entries and intentions of every usual shape, and six secret policies.
func newManifest(teams int) manifest {
	m, random := manifest{}, rand.New(rand.NewPCG(1, 1))
	for i := range teams {
		t := fmt.Sprint("t", i)
		ns, edge := td+"/ns/"+t, td+"/edge/ns/"+t
		m.add("scopes", object{
			"name": t, "ids": []string{ns + "/*", edge + "/*"}, "selectors": []string{"k8s:ns:" + t},
			"secrets": []string{t + "/"}, "dns_names": []string{"*." + t + ".test"},
		})
		m.add("role_bindings", object{"name": t, "provider": "sso", "group": t, "role": "operator", "scope": t})
		m.add("acme_accounts", object{"name": t, "spiffe_id": ns + "/web", "dns_names": []string{"www." + t + ".test"}})
		m.addEntries(i)
		m.addIntentions(t, func() string { return fmt.Sprint(td, "/ns/t", random.IntN(teams)) })

		policy := func(directory, id string) object {
			prefix := t + "/" + directory + "/"
			return m.add("secret_policies", object{"prefix": prefix, "id": id, "can": []string{"read"}})
		}
		for j := range 4 {
			policy(fmt.Sprint("a", j), fmt.Sprint(ns, "/sa/a", j))
		}
		policy("shared", ns+"/*")
		policy("pay", ns+"/sa/a6")["guarded"] = true
	}
	return m
}

func (m manifest) add(kind string, record object) object {
	m[kind] = append(m[kind], record)
	return record
}

func (m manifest) addEntries(team int) {
	t := fmt.Sprint("t", team)
	entry := func(path string, selectors ...string) object {
		return m.add("entries", object{"spiffe_id": td + path, "selectors": selectors})
	}

	for j := range 11 {
		account := fmt.Sprint("a", j)
		e := entry("/ns/"+t+"/sa/"+account, "k8s:cluster:main", "k8s:ns:"+t, "k8s:sa:"+account)
		e["dns_names"] = []string{account + "." + t + ".test"}
		if j < 2 {
			e["federates_with"] = []string{"partner.org"}
		}
	}
	for j := range 5 {
		entry(fmt.Sprint("/edge/ns/", t, "/svc/e", j), "k8s:cluster:edge", "k8s:ns:"+t, fmt.Sprint("k8s:sa:e", j))
	}
	entry("/ns/"+t+"/job/{k8s:sa}", "k8s:cluster:main", "k8s:ns:"+t)["keep_default"] = "last"
	for j := range 2 {
		entry(fmt.Sprint("/vm/", t, "/p", j), fmt.Sprint("agent:label:host:h", team/teamsPerAgent),
			fmt.Sprint("unix:uid:", 1000+2*team+j))
	}
	ci := entry("/ci/"+t, "idp:name:ci", fmt.Sprint("idp:claim:repository_id:", team), "idp:claim:ref:refs/heads/main")
	ci["admin_role"], ci["admin_scope"] = "operator", t
}

// addIntentions gives a team its intentions. other returns the namespace of a random team. The team t0 has a service
// that calls all others, and one that all others call.
func (m manifest) addIntentions(t string, other func() string) {
	ns, edge := td+"/ns/"+t, td+"/edge/ns/"+t
	account := func(j int) string { return fmt.Sprint(ns, "/sa/a", j) }
	allow := func(name, from, to string, ports ...int) object {
		i := m.add("intentions", object{"id": t + "-" + name, "from": from, "to": to, "action": "allow"})
		if len(ports) > 0 {
			i["ports"] = ports
		}
		return i
	}

	for j := range 9 {
		allow(fmt.Sprint("in", j), account(j), account(j+1), 8080)
	}
	allow("default", edge+"/sa/default-id", account(0), 8443)
	for j := range 2 {
		allow(fmt.Sprint("other", j), fmt.Sprint(other(), "/sa/a", 4+j), account(1+j), 8443)
		allow(fmt.Sprint("edge", j), fmt.Sprint(edge, "/svc/e", j), account(j), 8080)
	}
	allow("wild", other()+"/*", account(10))
	allow("scrape", td+"/ns/t0/sa/a9", ns+"/*", 9090)
	allow("hub", ns+"/*", td+"/ns/t0/sa/a8", 4317)
	allow("deny", td+"/vm/*", account(7))["action"] = "deny"
	allow("partner", "spiffe://partner.org/"+t, account(0))
	allow("vm", account(5), td+"/vm/"+t+"/p0", 5432)
}

// with returns a copy in which a field has a new value in the records of one kind that which selects.
func (m manifest) with(kind, field string, value func(object) any, which func(object) bool) manifest {
	out := maps.Clone(m)
	out[kind] = slices.Clone(m[kind])
	for i, record := range m[kind] {
		if which(record) {
			out[kind][i] = maps.Clone(record)
			out[kind][i][field] = value(record)
		}
	}
	return out
}

// only returns the records of one kind that which selects.
func (m manifest) only(kind string, which func(object) bool) []object {
	return slices.DeleteFunc(slices.Clone(m[kind]), func(record object) bool { return !which(record) })
}

// has selects the records in which a field contains a text.
func has(field, text string) func(object) bool {
	return func(record object) bool { return strings.Contains(fmt.Sprint(record[field]), text) }
}

func lacks(field, text string) func(object) bool {
	return func(record object) bool { return !has(field, text)(record) }
}

// manifests returns the whole configuration and its variations, by the names of their files.
func manifests(teams int) map[string]any {
	m := newManifest(teams)
	every := func(object) bool { return true }
	fixed := func(value any) func(object) any { return func(object) any { return value } }

	noEdge := maps.Clone(m)
	noEdge["entries"] = m.only("entries", lacks("selectors", "k8s:cluster:edge"))
	noEdge["intentions"] = m.only("intentions", lacks("id", "-edge"))

	// A team may not change the entry that leads to its guarded secret.
	ownEntries := manifest{"entries": m.only("entries", has("spiffe_id", td+"/ns/t7/sa/"))}
	team := manifest{
		"entries":    ownEntries.only("entries", lacks("spiffe_id", "/a6")),
		"intentions": m.only("intentions", has("to", "/ns/t7/")),
	}

	return map[string]any{
		"all.json":       m,
		"one.json":       m.with("intentions", "ports", fixed([]int{81}), has("id", "t7-in8")),
		"one-entry.json": m.with("entries", "x509_ttl", fixed("30m"), has("spiffe_id", "/ns/t7/sa/a3")),
		"ttl.json":       m.with("entries", "x509_ttl", fixed("30m"), every),
		"ports.json":     m.with("intentions", "ports", fixed([]int{1, 2}), every),
		"policies.json":  m.with("secret_policies", "can", fixed([]string{"read", "list"}), every),
		"selectors.json": m.with("entries", "selectors", func(e object) any {
			return append(slices.Clone(e["selectors"].([]string)), "agent:kind:kube")
		}, has("selectors", "k8s:cluster:main")),
		"scopes.json": m.with("scopes", "dns_names", func(s object) any {
			return []string{fmt.Sprintf("*.%s.example", s["name"])}
		}, every),
		"notes.json": manifest{"intentions": m.only("intentions", has("id", "-in"))}.
			with("intentions", "note", fixed("reviewed"), every),
		"no-edge.json": noEdge,
		"nothing.json": manifest{"entries": {}},
		"team.json":    team.with("entries", "x509_ttl", fixed("20m"), every),
	}
}

// writeInputs writes the files that the rows name.
func writeInputs(dir string, teams int) error {
	files := manifests(teams)
	maps.Copy(files, otherInputs(teams))
	for name, content := range files {
		data, err := json.MarshalIndent(content, "", "")
		if err == nil {
			err = os.WriteFile(filepath.Join(dir, name), data, 0o600)
		}
		if err != nil {
			return fmt.Errorf("writing %s: %w", name, err)
		}
	}
	return nil
}
