package effects

import (
	"errors"
	"fmt"
	"iter"
	"reflect"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/idindex"
	"countersign.io/countersign/store/storetest/randomrecords"
)

// These tests compare each search that uses an index with one that reads all records.

// forRandomPlans runs a test on plans whose views change stored entries, and add ACME accounts and scopes.
func forRandomPlans(t *testing.T, test func(*plan, randomrecords.Source)) {
	for seed := range uint64(12) {
		random := randomrecords.New(seed)
		w := newWorld(t, store.Level, "cluster main /a/{k8s:ns}/{k8s:sa}", "cluster north /{k8s:cluster}/{k8s:ns}")
		entry := func(i int) *identity.Entry {
			e := random.Entry(fmt.Sprint("e", i))
			e.FederatesWith = strings.Fields(random.Pick("", "one.example", "one.example two.example"))
			return e
		}
		for i := range 10 {
			if err := w.write(t.Context(), Change{PutEntry: entry(i)}); !errors.Is(err, identity.ErrExists) {
				w.state.Must(err)
			}
		}

		v := w.view(Change{DeleteEntry: "e0"}, Change{PutEntry: entry(1)}, Change{PutEntry: entry(10)})
		for i := range 6 {
			name := fmt.Sprint("r", i)
			v.Changes = append(v.Changes,
				view.ChangeOf(nil, random.Account(name)), view.ChangeOf(nil, random.Scope(name)))
		}
		test(w.planFor(t.Context(), v, true), random)
	}
}

func TestIDSetAgreesWithEachTemplate(t *testing.T) {
	for seed := range uint64(100) {
		random, set := randomrecords.New(seed), newIDSet()
		var all []string
		for range 1 + random.IntN(12) {
			id := randomrecords.Home + random.Path()
			all = append(all, id)
			set.add(id)
		}
		for range 50 {
			pattern := random.Pattern()
			want := slices.ContainsFunc(all, func(template string) bool { return fitsTemplate(pattern, template) })
			if got := set.fit(pattern); got != want {
				t.Fatalf("%s fits one of %q = %t, want %t", pattern, all, got, want)
			}
		}
	}
}

func TestFederatesAgreesWithEachEntry(t *testing.T) {
	forRandomPlans(t, func(p *plan, random randomrecords.Source) {
		all, _ := p.view.Entries("", 0)
		for range 100 {
			ids, partner := random.Pattern(), random.Pick("one.example", "two.example", "three.example")
			want := slices.ContainsFunc(all, func(e *identity.Entry) bool {
				return slices.Contains(e.FederatesWith, partner) && identity.MayGive(e.SPIFFEID, e.Selectors, ids)
			})
			if got := (Obstacles{Entries: p.federatingWith}).federates(ids, partner); got != want {
				t.Fatalf("%s federates with %s = %t, want %t", ids, partner, got, want)
			}
		}
	})
}

func TestReservationAgreesWithEachEntry(t *testing.T) {
	w := newWorld(t, store.Level, "cluster main /ns/{k8s:ns}/sa/{k8s:sa}", "rule d deny web db")
	var changes []Change
	for i, path := range []string{"ns/a/sa/b", "ns/a/sa/{k8s:sa}", "other", "{k8s:ns}/a/sa/b", "ns/a", "ns/a/sa/bc"} {
		e := &identity.Entry{ID: fmt.Sprint("e", i), SPIFFEID: home + path, Selectors: []identity.Selector{
			"k8s:cluster:main", identity.Selector(fmt.Sprint("k8s:pod-label:app:", i)),
		}}
		if path == "other" {
			e.KeepDefault = "first"
		}
		changes = append(changes, Change{PutEntry: e})
	}
	p := w.planFor(t.Context(), w.view(changes...), true)

	for path, count := range map[string]int{"ns/a/sa/b": 4, "ns/a/sa/c": 2, "ns/a": 1, "nobody": 0} {
		admin := &identity.Entry{SPIFFEID: home + path, AdminRole: identity.AdminReader}
		id := identity.Pattern(admin.SPIFFEID)
		var want [][]identity.Selector
		for _, e := range p.indexEntries().all {
			givers := []*identity.Entry{e}
			if e.KeepDefault != "" {
				givers = append(givers, p.defaultEntries(e)...)
			}
			for _, g := range givers {
				if identity.MayGive(g.SPIFFEID, g.Selectors, id) {
					want = append(want, selectorsFor(g, id))
				}
			}
		}
		if got := p.concernedByReservation(admin); len(got) != count || !reflect.DeepEqual(got, want) {
			t.Errorf("an admin entry for %s concerns %q, want the %d lists %q", path, got, count, want)
		}
	}
}

func TestEntriesNearAgreeWithEachEntry(t *testing.T) {
	forRandomPlans(t, func(p *plan, random randomrecords.Source) {
		for range 20 {
			e := random.Entry("changed")
			near := p.entriesNear(e)
			for _, o := range p.indexEntries().all {
				if _, common := commonWorkloads(e, o); common && !slices.Contains(near, o) {
					t.Fatalf("the entries near %q lack that with %q", e.Selectors, o.Selectors)
				}
			}
		}
	})
}

// Otherwise each changed entry for pods would be compared with all entries for hosts and for tokens.
func TestEntriesNearAreForTheSameKindOfWorkload(t *testing.T) {
	const pod, host, job = "k8s:ns:a", "agent:label:role:web,unix:uid:1", "idp:name:ci,idp:claim:ref:main"
	w := newWorld(t, store.Level)
	var changes []Change
	for _, text := range []string{
		"pod a " + pod, "host b " + host, "job c " + job, "machine d agent:kind:kube",
		"pod2 e k8s:ns:b", "host2 f agent:label:role:db,unix:uid:2", "job2 g idp:name:ci,idp:claim:ref:next",
	} {
		changes = append(changes, w.change("entry "+text))
	}
	p := w.planFor(t.Context(), w.view(changes...), true)

	for selectors, want := range map[string][]string{pod: {"pod", "machine"}, host: {"host", "machine"}, job: {"job"}} {
		var got []string
		for _, o := range p.entriesNear(w.change("entry e web " + selectors).PutEntry) {
			got = append(got, o.ID)
		}
		if !slices.Equal(got, want) {
			t.Errorf("the entries near %s are %q, want %q", selectors, got, want)
		}
	}
}

func TestCacheOfEntriesNearIsBounded(t *testing.T) {
	w := newWorld(t, store.Level)
	var changes []Change
	for _, label := range []string{"a:1", "a:2", "b:1", "b:2", "c:1", "c:2"} {
		changes = append(changes, w.change("entry "+strings.ReplaceAll(label, ":", "")+" web k8s:pod-label:"+label))
	}
	p := w.planFor(t.Context(), w.view(changes...), true)
	x := p.indexEntries()

	p.entriesNear(changes[0].PutEntry)
	p.entriesNear(changes[2].PutEntry)
	if len(x.lacking) != 2 || x.cached != 8 {
		t.Errorf("the cache has %d lists and %d entries, want 2 and 8", len(x.lacking), x.cached)
	}

	x.cached = maxIndexedShifts
	var got []string
	for _, o := range p.entriesNear(changes[4].PutEntry) {
		got = append(got, o.ID)
	}
	if want := []string{"c1", "a1", "a2", "b1", "b2"}; !slices.Equal(got, want) {
		t.Errorf("at the limit, the entries near c1 are %q, want %q", got, want)
	}
	if len(x.lacking) != 1 || x.cached != 4 {
		t.Errorf("after the limit, the cache has %d lists and %d entries, want 1 and 4", len(x.lacking), x.cached)
	}
}

// countingState counts the searches through all entries.
type countingState struct {
	view.State
	scans *int
}

func (s countingState) EntriesFor(wanted func(string) bool) iter.Seq[*identity.Entry] {
	*s.scans++
	return s.State.EntriesFor(wanted)
}

func TestObstaclesReadTheEntriesOnce(t *testing.T) {
	w, scans := newWorld(t, store.Level, "entry e web k8s:ns:a"), 0
	p := w.planFor(t.Context(), view.New(countingState{w.state, &scans}), true)
	for _, partner := range []string{"one.example", "two.example", "one.example"} {
		if (Obstacles{Entries: p.federatingWith}).federates(home+"web", partner) {
			t.Errorf("web federates with %s, want with nobody", partner)
		}
	}
	if scans != 1 {
		t.Errorf("the entries were read %d times, want once", scans)
	}
}

func TestGivenAgreesWithEachAccountAndCluster(t *testing.T) {
	forRandomPlans(t, func(p *plan, random randomrecords.Source) {
		onlyEntries := *p
		onlyEntries.sources = new(idindex.Index[string])
		for range 100 {
			name := random.Pattern()
			byAccount := slices.ContainsFunc(p.view.ACMEAccounts(), func(a identity.ACMEAccount) bool {
				return name.Matches(a.SPIFFEID)
			})
			byCluster := slices.ContainsFunc(p.view.KubeClusters(), func(k identity.KubeCluster) bool {
				return identity.MayGive(randomrecords.Home+k.DefaultID, nil, name)
			})
			if got, want := p.given(name), byAccount || byCluster || onlyEntries.given(name); got != want {
				t.Fatalf("%s is given = %t, want %t", name, got, want)
			}
		}
	})
}

func TestScopeDefaultsAgreeWithEachScope(t *testing.T) {
	warned := 0
	forRandomPlans(t, func(p *plan, random randomrecords.Source) {
		for range 10 {
			old, _ := p.view.Before.KubeCluster(random.Pick("main", "north"))
			k := *old
			k.DefaultID = "/elsewhere" + random.Path()
			v := view.New(p.view.Before, append(slices.Clip(p.view.Changes), view.ChangeOf(old, &k))...)
			defaults := func(clusters ...identity.KubeCluster) scope.Defaults {
				return scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: clusters}
			}

			all := scope.SetOf(v.Scopes())
			affected := slices.DeleteFunc(slices.Clone(all), func(s *identity.Scope) bool {
				return len(scope.ForeignDefaults(s, defaults(k))) == 0
			})
			var stranded []string
			entries, _ := v.Entries("", 0)
			for _, e := range entries {
				if affected.Manages(e, defaults(v.Before.KubeClusters()...)) &&
					!all.Manages(e, defaults(v.KubeClusters()...)) {
					stranded = append(stranded, Describe(e))
				}
			}
			var want Report
			want.WarnStranded(stranded)
			warned += len(want.Warnings)

			x := p.planFor(t.Context(), v, true)
			x.compareScopeDefaults(old, &k)
			got := x.texts(func(w Warning) bool { return w.Name == warning.ScopeStrands })
			if !slices.Equal(got, want.Texts()) {
				t.Fatalf("the default ID %s gives the warnings %q, want %q", k.DefaultID, got, want.Texts())
			}
		}
	})
	if warned == 0 {
		t.Error("no change orphaned an entry, want some")
	}
}
