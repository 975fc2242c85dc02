package accessmodel

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/servertest/world"
)

const (
	td     = world.SecretsTD
	person = "person" // of the group platform
)

// workload is a caller. One without selectors holds the ID that is its name, as if that had been minted.
type workload struct {
	name      string
	selectors []identity.Selector
}

// workloads has one for each combination of the values that random records name, and of a value that none names.
// Members judge records for every workload that could exist, so a smaller world would call some refusals needless.
var workloads = sync.OnceValue(func() (all []workload) {
	add := func(name string, selectors ...identity.Selector) {
		all = append(all, workload{name, slices.Sorted(slices.Values(selectors))})
	}
	for _, cluster := range []string{world.Cluster, "west"} {
		for _, account := range []string{"web", "job", "other"} {
			for _, node := range []string{"n1", "n2"} {
				name := cluster + "-" + account + "-" + node
				add(name, PodSelectors(cluster, account, node, name)...)
			}
		}
	}
	for _, tenant := range []string{"4711", "4712", "666"} {
		add("ci-"+tenant, "idp:name:ci", "idp:claim:repository:acme/shop",
			identity.Selector("idp:claim:repository_owner_id:"+tenant))
	}
	for _, path := range []string{"/a", "/b", "/t/web", "/t/other", "/ns/shop/sa/web", "/ns/shop/sa/other", "/other"} {
		add(td + path)
	}
	return all
})

// PodSelectors returns the sorted selectors of a pod in the namespace shop. The model has the pod c1-web-n1, whose UID
// is its name, and likewise those of the cluster west, the accounts job and other, and the node n2.
func PodSelectors(cluster, account, node, uid string) (all []identity.Selector) {
	for _, s := range []string{
		"cluster:" + cluster, "node-name:" + node, "ns:shop", "pod-name:" + uid, "pod-uid:" + uid, "sa:" + account,
	} {
		all = append(all, identity.Selector("k8s:"+s))
	}
	return all
}

func workloadNamed(name string) workload {
	if i := slices.IndexFunc(workloads(), func(w workload) bool { return w.name == name }); i >= 0 {
		return workloads()[i]
	}
	return workload{}
}

func (w workload) has(selectors []identity.Selector) bool {
	return !slices.ContainsFunc(selectors, func(s identity.Selector) bool { return !slices.Contains(w.selectors, s) })
}

func (w workload) value(name string) string {
	for _, s := range w.selectors {
		if value, ok := strings.CutPrefix(string(s), name+":"); ok {
			return value
		}
	}
	return ""
}

func (w workload) fill(template string) string {
	return strings.NewReplacer("{k8s:ns}", w.value("k8s:ns"), "{k8s:sa}", w.value("k8s:sa")).Replace(template)
}

// The kinds of access.
const (
	getsID        = "gets the ID"
	hasRole       = "is an operator for"
	manages       = "is a workload of the scope"
	usesSecret    = "uses the secret"
	calls         = "calls"
	operatorsRead = "operators read"
)

// access is one thing that a caller can reach, now or after every expiry has passed.
type access struct {
	who, kind, what string
	can             secret.Capability
	port            uint16
	later           bool
}

type holder struct {
	name  string
	later bool
}

// state is what the member stores, and what it decides.
type state struct {
	records        map[string]any
	keys, denyKeys []string
	ids            map[holder][]string

	reach, denied []access
	has           map[access]bool // of reach
	decides       map[access]bool // the calls and uses of secrets whose workloads have an ID
}

func (s *state) idsOf(name string, a access) []string { return s.ids[holder{name, a.later}] }

func (s *state) note(a access, reached bool) {
	if reached {
		s.reach, s.has[a] = append(s.reach, a), true
	}
	if a.kind == calls || a.kind == usesSecret {
		s.decides[a] = true
		if len(s.denies(a)) > 0 {
			s.denied = append(s.denied, a)
		}
	}
}

func secretNames() []string { return []string{"shop/a", "shop/b", "other/a"} }

func (m *Model) observe() *state {
	s := &state{
		records: map[string]any{}, ids: map[holder][]string{}, has: map[access]bool{}, decides: map[access]bool{},
	}
	stored, err := manifest.Export(m.T.Context(), m.Root, "")
	m.OK(nil, err)
	for _, record := range stored {
		key := keyOf(record)
		s.records[key], s.keys = record, append(s.keys, key)
		if isDeny(record) {
			s.denyKeys = append(s.denyKeys, key)
		}
	}

	m.observeAt(s, false, time.Now())
	m.observeAt(s, true, m.expiry.Add(time.Hour))
	for _, name := range secretNames() {
		s.note(access{kind: operatorsRead, what: name}, !m.Services.Access.GuardsName(name))
	}
	for _, team := range m.State.Scopes() {
		for _, w := range workloads() {
			s.note(access{who: w.name, kind: manages, what: team.Name}, scope.Set{&team}.HasWorkload(w.selectors))
		}
	}

	// A login takes a while, and depends on nothing else that changes.
	if bindings := fmt.Sprint(m.State.RoleBindings()); bindings != m.bindings {
		m.bindings = bindings
		m.role, _ = m.Present(nil, "") // a refusal means no role
	}
	s.noteRole(person, identity.AdminRole(m.role), false)
	return s
}

func (s *state) noteRole(who string, role identity.AdminRole, later bool) {
	for _, team := range []string{"shop", "payroll"} {
		a := access{who: who, kind: hasRole, what: team, later: later}
		s.note(a, role.Includes(identity.AdminOperator.In(team)))
	}
}

func (m *Model) observeAt(s *state, later bool, at time.Time) {
	var holders []workload
	for _, w := range workloads() {
		ids := []string{w.name}
		if w.selectors != nil {
			ids, _, _ = m.Services.Issuance.Identities(w.selectors, at) // a refusal means no ID
		}
		if len(ids) > 0 {
			s.ids[holder{w.name, later}], holders = ids, append(holders, w)
		}
	}

	for _, w := range holders {
		ids := s.ids[holder{w.name, later}]
		for _, id := range ids {
			s.note(access{who: w.name, kind: getsID, what: id, later: later}, true)
			for _, e := range m.State.AdminEntries(id) {
				if !e.Expired(at) {
					s.noteRole(w.name, e.Power(), later)
				}
			}
		}
		for _, name := range secretNames() {
			for _, can := range []secret.Capability{secret.Read, secret.Write} {
				a := access{who: w.name, kind: usesSecret, what: name, can: can, later: later}
				s.note(a, m.State.DecideSecret(ids, name, can).Allowed)
			}
		}

		rules := intention.NewSet(m.State.IntentionsTo(ids[0]))
		for _, caller := range holders {
			for _, port := range []uint16{80, 81, 82} {
				q := intention.Query{From: s.ids[holder{caller.name, later}][0], To: ids[0], Port: port}
				a := access{who: caller.name, kind: calls, what: w.name, port: port, later: later}
				s.note(a, rules.Decide(q, at).Verdict != intention.Denied)
			}
		}
	}
}

func keyOf(record any) string {
	switch r := record.(type) {
	case *identity.Entry:
		return "entry " + r.ID
	case *identity.Intention:
		return "intention " + r.ID
	case *secret.Policy:
		return "policy " + r.Prefix + " " + string(r.ID)
	case *identity.KubeCluster:
		return "cluster " + r.Name
	case *identity.Provider:
		return "provider " + r.Name
	case *identity.RoleBinding:
		return "binding " + r.Name
	case *identity.Scope:
		return "scope " + r.Name
	}
	return ""
}

func owner(record any) string {
	if record == nil {
		return ""
	}
	return *manifest.Owner(record)
}

// describe leaves out keys, certificates and the times of creation, which would only make a failure hard to read.
func describe(record any) string {
	raw, _ := json.Marshal(record) // records are plain data
	var fields map[string]any
	_ = json.Unmarshal(raw, &fields)
	for _, name := range []string{"jwks", "ca_pem", "created_at", "revision"} {
		delete(fields, name)
	}
	return strings.ReplaceAll(strings.TrimPrefix(fmt.Sprint(fields), "map"), td, "")
}
