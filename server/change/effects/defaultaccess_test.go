package effects

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/txn"
)

const (
	withDefaults = "cluster main " + identity.DefaultKubeID + ";"
	webPods      = "k8s:cluster:main,k8s:ns:shop,k8s:sa:web"
	ownID        = "entry e shop/web " + webPods
	readsAsPod   = "policy shop/ ns/shop/sa/web allow read;"
	callsAsPod   = "rule r allow ns/shop/sa/web db 5432;"
	betweenPods  = "rule r allow ns/shop/sa/web ns/shop/sa/db;"
	bothMove     = ownID + "; entry f shop/db k8s:cluster:main,k8s:ns:shop,k8s:sa:db; rule s allow shop/web shop/db"
)

func splitRecords(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ';' })
}

// defaultIDWarnings returns the warnings default-id-lost of some changes.
func defaultIDWarnings(reports []*Report) (found []Warning) {
	for _, r := range reports {
		for _, w := range r.Warnings {
			if w.Name == warning.DefaultIDLost {
				found = append(found, w)
			}
		}
	}
	return found
}

func TestTakingTheDefaultID(t *testing.T) {
	const (
		loses        = "access that these secret policies give: shop/ "
		escapes      = "would no longer apply to them: shop/ "
		losesCalls   = "no longer allow calls from or to them: r."
		escapesCalls = "would no longer apply to them: r."
		last, first  = "--keep-default last", "--keep-default first"
	)
	for _, row := range []struct {
		name, stored, changes string
		want, remedy          string // empty: no such warning
	}{
		{"a policy", readsAsPod, ownID, loses, last},
		{"a policy for the namespace", "policy shop/ ns/shop/* allow read", ownID, loses, last},
		{"a deny policy", "policy shop/ ns/shop/* deny read", ownID, escapes, first},
		{"calls from the pod", callsAsPod, ownID, losesCalls, first},
		{"calls to the pod", "rule r allow lb ns/shop/sa/web", ownID, losesCalls, first},
		{"a deny from the pod", "rule r deny ns/shop/* db", ownID, escapesCalls, first},
		{"a deny to the pod", "rule r deny lab/* ns/shop/*", ownID, escapesCalls, first},
		{"both kinds get one remedy", readsAsPod + callsAsPod, ownID, loses, first},

		{"nothing names the ID", "policy shop/ ns/shop/sa/api allow read; rule r allow ns/pay/* db", ownID, "", ""},
		{"both IDs are named", "policy shop/ * allow read; rule r allow * db; rule s deny lab *", ownID, "", ""},
		{"a shadow intention", "rule r deny ns/shop/* db shadow", ownID, "", ""},
		{"an entry for processes", readsAsPod, "entry e web agent:label:role:web,unix:uid:1", "", ""},
		{"an entry for machines", readsAsPod, "entry e web agent:label:role:web", "", ""},
		{"an entry for nodes", readsAsPod, "entry e web agent:kube-cluster:main", loses, last},
		{"an entry for one node", readsAsPod + "agent kube kube/n n", "entry e web agent:id:@kube/n", loses, last},
		{"another cluster", readsAsPod + "cluster west", "entry e web k8s:cluster:west,k8s:ns:shop", "", ""},
		{"any cluster", readsAsPod, "entry e web k8s:ns:shop", loses, last},
		{"pods by label", readsAsPod, "entry e web k8s:cluster:main,k8s:ns:shop,k8s:pod-label:a:b", loses, last},

		{"last keeps secrets", readsAsPod + "policy pay/ ns/* deny read", ownID + " last", "", ""},
		{"last does not keep calls", callsAsPod, ownID + " last", losesCalls, first},
		{"first keeps both", readsAsPod + callsAsPod, ownID + " first", "", ""},
		{"the same ID", readsAsPod + callsAsPod, "entry e ns/shop/sa/web " + webPods, "", ""},
		{"the same template", readsAsPod + callsAsPod, "entry e ns/{k8s:ns}/sa/{k8s:sa} k8s:ns:shop", "", ""},
		{"another entry keeps it", readsAsPod + "entry o all k8s:ns:shop last", ownID, "", ""},
		{"it was lost before", readsAsPod + callsAsPod + "entry o all k8s:ns:shop", ownID, "", ""},
		{"the named pods lost it before", readsAsPod + ownID, "entry o all k8s:ns:shop", "", ""},

		{"the new ID may read", readsAsPod + "policy shop/ shop/* allow read,list", ownID, "", ""},
		{"the new ID may do less", "policy shop/ ns/* allow read,write; policy shop/ shop/web allow read",
			ownID, loses, last},
		{"the new ID may read less", readsAsPod + "policy shop/a/ shop/web allow read", ownID, loses, last},
		{"the new ID is not guarded", "policy shop/ ns/shop/sa/web allow read guarded; policy shop/ shop/web " +
			"allow read", ownID, loses, last},
		{"the new ID is denied too", "policy shop/ ns/* deny read; policy shop/ shop/* deny read", ownID, "", ""},
		{"the new ID is allowed instead", "policy shop/ ns/* deny read; policy shop/ shop/* allow read",
			ownID, escapes, first},
		{"the new ID may call", callsAsPod + "rule s allow shop/* db", ownID, "", ""},
		{"the new ID may call another port", callsAsPod + "rule s allow shop/* db 80", ownID, losesCalls, first},
		{"a template's ID may read", readsAsPod + "policy shop/ shop/web allow read",
			"entry e shop/{k8s:sa} k8s:ns:shop", "", ""},
		{"the same files give the access", readsAsPod + callsAsPod,
			ownID + "; policy shop/ shop/web allow read; rule s allow shop/web db", "", ""},
		{"both ends move, and the old intention goes", betweenPods, bothMove + "; -rule r", "", ""},
		{"both ends move, and the old intention stays", betweenPods, bothMove, losesCalls, first},
		{"the same files end the access", readsAsPod, ownID + "; -policy shop/ ns/shop/sa/web", "", ""},

		{"an unrelated edit", readsAsPod + ownID, ownID + " web.shop", "", ""},
		{"the entry stops keeping it", readsAsPod + ownID + " last", ownID, loses, last},
		{"the entry puts it last", callsAsPod + ownID + " first", ownID + " last", losesCalls, first},
		{"the entry gains pods", readsAsPod + "entry e web k8s:ns:shop,k8s:sa:api", "entry e web k8s:ns:shop",
			loses, last},
		{"the keeping entry goes", readsAsPod + ownID + "; entry o all k8s:ns:shop last", "-entry o", loses, last},
		{"the only entry goes", readsAsPod + ownID + " last", "-entry e", "", ""},
	} {
		t.Run(row.name, func(t *testing.T) {
			w := newWorld(t, store.Level, splitRecords(withDefaults+row.stored)...)
			var changes []Change
			for _, text := range splitRecords(row.changes) {
				changes = append(changes, w.change(text))
			}

			found := defaultIDWarnings(w.reports(t.Context(), changes...))
			if row.want == "" {
				if len(found) > 0 {
					t.Errorf("warnings = %+v, want none", found)
				}
				return
			}
			if len(found) == 0 || !strings.Contains(found[0].Text, row.want) {
				t.Fatalf("warnings = %+v, want one with %q", found, row.want)
			}
			for _, f := range found {
				if !strings.Contains(f.Text, row.remedy) || (f.Kind != Caution && !f.Refuses) || !f.Blocks() {
					t.Errorf("warning = %+v, want a caution that stops --strict and suggests %s", f, row.remedy)
				}
			}
		})
	}
}

func TestTakingTheDefaultIDNamesOnlyVisibleRecords(t *testing.T) {
	w := newWorld(t, store.Level, splitRecords(withDefaults+readsAsPod+
		"policy pay/ ns/* allow read; rule private deny ns/* pay/db")...)
	shop := scope.Set{{Name: "shop", IDs: []identity.Pattern{pattern("ns/shop/*"), pattern("shop/*")}}}

	var text string
	for _, found := range defaultIDWarnings(w.reports(scope.With(t.Context(), shop), w.change(ownID))) {
		text += found.Text + "\n"
	}
	if !strings.Contains(text, "give: shop/ ") || strings.Count(text, "records outside your scope") != 2 ||
		strings.Contains(text, "pay") || strings.Contains(text, "private") {
		t.Errorf("the warnings are\n%s\nwant the team's policy by name, and the two other records without", text)
	}
}

func TestTakingTheDefaultIDRestsOnTheNewAccess(t *testing.T) {
	w := newWorld(t, store.Level, splitRecords(withDefaults+readsAsPod+callsAsPod+
		"policy shop/ shop/web allow read; rule s allow shop/web db")...)

	basis := w.reports(t.Context(), w.change(ownID))[0].Basis
	for _, kind := range []string{txn.SecretPolicy, txn.Intention} {
		if !slices.ContainsFunc(basis, func(r txn.Record) bool { return r.Kind == kind }) {
			t.Errorf("basis = %+v, want a record of the kind %s", basis, kind)
		}
	}
}

// A pruned entry cannot accept a warning, so the entry that the pods keep must be able to.
func TestRemainingEntryMayAcceptTheLoss(t *testing.T) {
	w := newWorld(t, store.Level, splitRecords(withDefaults+readsAsPod+ownID+"; entry o all k8s:ns:shop last")...)

	found := defaultIDWarnings(w.reports(t.Context(), w.change("-entry o")))
	if len(found) != 1 || !slices.Equal(found[0].Concerns, []string{"e"}) {
		t.Errorf("warnings = %+v, want one that concerns the entry e", found)
	}
}

func TestTakingTheDefaultIDNamesOnlySomeRecords(t *testing.T) {
	w := newWorld(t, store.Level, splitRecords(withDefaults)...)
	for i := range 2 * maxNamed {
		w.store(fmt.Sprintf("policy team-%d/ ns/shop/* allow read", i))
	}

	found := defaultIDWarnings(w.reports(t.Context(), w.change(ownID)))
	if len(found) != 1 || strings.Count(found[0].Text, "team-") != maxNamed ||
		!strings.Contains(found[0].Text, " and others.") {
		t.Errorf("warnings = %+v, want one that names %d policies and mentions the others", found, maxNamed)
	}
}
