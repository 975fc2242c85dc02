package effects

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
)

// refusesEscape reports whether one of the view's changes is refused because it changes an ID.
func (w *world) refusesEscape(v *view.View) (refused bool) {
	judge := w.Judge(w.t.Context(), v)
	for _, c := range v.Changes {
		for _, x := range judge(c).Warnings {
			refused = refused || (x.Stops() && x.Name == warning.IDChanged)
		}
	}
	return refused
}

// Files delete two entries at each end of a denied call. The workloads of both get IDs of the same pattern.
func TestEscapeAtBothEndsOfACall(t *testing.T) {
	const (
		accounts = withDefault + "rule deny deny web db;" +
			"entry a web k8s:sa:a; entry b web k8s:sa:b; entry c db k8s:sa:c; entry d db k8s:sa:d;"

		namespaces = "entry a web k8s:ns:a,k8s:sa:x; entry b web k8s:ns:b,k8s:sa:x;" +
			"entry c db k8s:ns:c,k8s:sa:x; entry d db k8s:ns:d,k8s:sa:x;"
		fallbacks = "entry e api k8s:ns:a; entry f api k8s:ns:b; entry g store k8s:ns:c; entry h store k8s:ns:d;"
		// These entries keep the old IDs for two more hours.
		lateA, lateB = "entry i web k8s:ns:a 2h;", "entry j web k8s:ns:b 2h;"
		lateC, lateD = "entry k db k8s:ns:c 2h;", "entry l db k8s:ns:d 2h;"
		shortDeny    = fallbacks + "rule deny deny web db 1h; rule r allow api store"
		shortAllow   = fallbacks + "rule deny deny web db; rule r allow api store 1h"
	)
	for _, row := range []struct {
		stored  string
		refused bool
	}{
		{accounts + "rule r allow ns/x/sa/a ns/x/sa/c", true},
		{accounts + "rule r allow ns/x/sa/a ns/x/sa/d", true},
		{accounts + "rule r allow ns/x/sa/b ns/x/sa/c", true},
		{accounts + "rule r allow ns/x/sa/b ns/x/sa/d", true},
		{accounts, false},
		{accounts + "rule r allow ns/x/sa/b ns/x/sa/other", false},
		{accounts + "rule r allow ns/x/sa/other ns/x/sa/d", false},
		{accounts + "rule r allow ns/x/sa/d ns/x/sa/b", false},
		{accounts + "rule r allow ns/x/sa/b ns/x/sa/d; rule s deny ns/x/* ns/x/*", false},

		{namespaces + lateA + lateC + shortDeny, true},
		{namespaces + lateB + lateD + shortDeny, true},
		{namespaces + lateA + lateC + shortAllow, true},
		{namespaces + lateB + lateD + shortAllow, true},
		{namespaces + lateA + lateB + shortDeny, false},
		{namespaces + lateC + lateD + shortDeny, false},
		{namespaces + lateA + lateB + shortAllow, false},
		{namespaces + lateC + lateD + shortAllow, false},
	} {
		w := newWorld(t, store.Level, records(row.stored)...)
		v := w.view(w.change("-entry a"), w.change("-entry b"), w.change("-entry c"), w.change("-entry d"))
		if refused := w.refusesEscape(v); refused != row.refused {
			t.Errorf("%q: refused = %t, want %t", row.stored, refused, row.refused)
		}
	}
}

// Accepting a name covers all its escapes, so the refusal has to show the denies of each.
func TestRefusalNamesEveryEscapedDeny(t *testing.T) {
	const (
		// Some of the pods are left with the ID api, and others with the ID job.
		stored = "entry e web k8s:ns:a; entry f api k8s:ns:a,k8s:sa:f; entry g job k8s:ns:a,k8s:sa:g;" +
			"rule one deny web db; rule two deny web bank; rule r allow api db;"
		total = "In total, workloads would escape these deny intentions and policies: "
	)
	var many strings.Builder
	for i := range maxNamed {
		fmt.Fprintf(&many, "rule d%d deny web lab/%[1]d;", i)
	}

	for further, want := range map[string]string{
		"rule s allow job bank":                  total + "one, two",
		many.String() + "rule s allow job lab/*": total + "one, d0, d1, d2, d3 and others",
		"rule s allow job db":                    "",
		"":                                       "",
	} {
		w := newWorld(t, store.Level, records(stored+further)...)
		v := w.view(w.change("-entry e"))
		w.wantRefusal(further, v, warning.IDChanged)

		_, err := w.commit(t.Context(), v)
		text := fmt.Sprint(err)
		if !strings.Contains(text, "no longer apply to them: one.") || !strings.Contains(text, want) ||
			(want == "" && strings.Contains(text, total)) {
			t.Errorf("%q: the refusal is %q, want the first escape and then %q", further, text, want)
		}
	}
}

func TestRefusalSaysThatItsListMayBeIncomplete(t *testing.T) {
	w := newWorld(t, store.Level, records("entry e web k8s:ns:a; entry f api k8s:ns:a; rule r allow api db;"+
		"rule one deny web db")...)
	wantRefusal := func(denies string) {
		t.Helper()
		_, err := w.commit(t.Context(), w.view(w.change("-entry e")))
		if want := "no longer apply to them: " + denies + "."; !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("the refusal is %q, want %q in it", err, want)
		}
	}
	wantRefusal("one")

	for i := range maxCompared {
		w.store(fmt.Sprintf("rule d%d deny web lab/%[1]d", i))
	}
	wantRefusal("one, and possibly others")
}

func TestCacheOfCallEndsIsBounded(t *testing.T) {
	w := newWorld(t, store.Level, records(withDefault+"entry e t/{k8s:sa} k8s:ns:a")...)
	p := w.planFor(t.Context(), w.view(w.change("-entry e")), true)
	p.presentedBy(pattern("t/a"))
	p.presentedBy(pattern("t/b"))
	if len(p.callEnds) != 2 || p.cachedShifts != 2 {
		t.Errorf("the cache has %d patterns and %d shifts, want 2 of each", len(p.callEnds), p.cachedShifts)
	}

	p.cachedShifts = maxCachedShifts
	if _, complete := p.presentedBy(pattern("t/a")); !complete {
		t.Error("at the limit, a pattern that was already searched has no answer")
	}
	if _, complete := p.presentedBy(pattern("t/c")); complete || len(p.callEnds) != 2 {
		t.Errorf("at the limit, another pattern was searched (complete: %t, patterns: %d)", complete, len(p.callEnds))
	}
}

func TestIndexOfShiftsIsBounded(t *testing.T) {
	w := newWorld(t, store.Level, records(withDefault+"entry e web k8s:ns:a; entry f web k8s:ns:b")...)
	for _, row := range []struct {
		room, indexed int
		complete      bool
	}{{3, 2, true}, {1, 1, false}} {
		p := w.planFor(t.Context(), w.view(w.change("-entry e"), w.change("-entry f")), true)
		start := maxIndexedShifts - row.room
		p.indexedShifts = start

		_, complete := p.presentedBy(pattern("web"))
		if indexed := p.indexedShifts - start; indexed != row.indexed || complete != row.complete {
			t.Errorf("the index took %d shifts (complete: %t), want %+v", indexed, complete, row)
		}
	}
}

// Accepting the refusal lifts the denies, so it must name those that need no further search.
func TestRefusalAtTheLimitOfCallEndsNamesKnownDenies(t *testing.T) {
	const stored = "entry e web k8s:ns:a; entry f api k8s:ns:a; rule one deny web db;"
	for allow, want := range map[string]string{
		"rule r allow api db": "apply to them: one, and possibly others.",
		"":                    "apply to them: possibly some of",
	} {
		w := newWorld(t, store.Level, records(stored+allow)...)
		p := w.planFor(t.Context(), w.view(w.change("-entry e")), true)
		p.cachedShifts = maxCachedShifts

		p.refuseEscapes(p.view.Changes[0])
		if len(p.Warnings) != 1 || !p.Warnings[0].Stops() || !strings.Contains(p.Warnings[0].Text, want) {
			t.Errorf("%q: warnings = %+v, want a refusal with %q", allow, p.Warnings, want)
		}
	}
}

// matchCountingState counts the searches for the entries of a workload.
type matchCountingState struct {
	view.State
	matches *int
}

func (s matchCountingState) MatchUpTo(sel []identity.Selector, limit int) []*identity.Entry {
	*s.matches++
	return s.State.MatchUpTo(sel, limit)
}

func TestSearchAtBothEndsOfACallIsLinear(t *testing.T) {
	searches := func(entries int) (count int) {
		// An entry keeps the allowed destinations from their default IDs, so each group of workloads has to be tried.
		w := newWorld(t, store.Level,
			records(withDefault+"rule deny deny web db; rule r allow ns/* ns/x/*; entry kept db k8s:ns:x")...)
		var changes []Change
		for i := range entries {
			w.store(fmt.Sprintf("entry web%d web k8s:sa:web%[1]d", i))
			w.store(fmt.Sprintf("entry db%d db k8s:sa:db%[1]d", i))
			changes = append(changes, w.change(fmt.Sprint("-entry web", i)), w.change(fmt.Sprint("-entry db", i)))
		}
		if w.refusesEscape(view.New(matchCountingState{w.state, &count}, w.view(changes...).Changes...)) {
			t.Errorf("deleting %d entries at each end is refused, although it allows no call", entries)
		}
		return count
	}
	if few, many := searches(10), searches(40); few == 0 || many > 4*few {
		t.Errorf("10 entries at each end take %d searches and 40 take %d, want at most four times as many", few, many)
	}
}

func TestSearchOfCallEndsStopsWhenTheCallerHasGone(t *testing.T) {
	w := newWorld(t, store.Level, records(withDefault+"entry e t/{k8s:sa} k8s:ns:a")...)
	searches := 0
	v := view.New(matchCountingState{w.state, &searches}, w.view(w.change("-entry e")).Changes...)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	fresh, begun := w.planFor(ctx, v, true), w.planFor(ctx, v, true)
	ends, complete := begun.presentedBy(pattern("t/a"))
	if !complete || len(ends) != 2 || !begun.presentsSince(ends[1], pattern("other")).IsZero() {
		t.Fatalf("during the call, ends = %v (complete: %t), want two, and none with another ID", ends, complete)
	}

	cancel()
	searches = 0
	for _, p := range []*plan{fresh, begun} {
		for _, name := range []string{"t/a", "t/b", "unchanged"} {
			if _, complete := p.presentedBy(pattern(name)); complete {
				t.Errorf("after the call, the answer for %s counts as complete", name)
			}
		}
	}
	if begun.presentsSince(ends[1], pattern("ns/*")).IsZero() {
		t.Error("after the call, a search that was not made found no workload")
	}
	if searches > 0 {
		t.Errorf("after the call, the store was searched %d times", searches)
	}
}

func TestCancelledCommitReportsTheCancellation(t *testing.T) {
	const stored = "entry e web k8s:ns:a; entry f api k8s:ns:a; rule one deny web db;"
	for allow, wantLive := range map[string]error{"": nil, "rule r allow api db": errcode.ErrSideEffect} {
		w := newWorld(t, store.Level, records(stored+allow)...)
		v := w.view(w.change("-entry e"))
		ctx, cancel := context.WithCancel(t.Context())
		if written, err := w.commit(ctx, v); written != (wantLive == nil) || !errors.Is(err, wantLive) {
			t.Errorf("%q: during the call, written = %t and error = %v, want %v", allow, written, err, wantLive)
		}

		cancel()
		written, err := w.commit(ctx, v)
		if written || !errors.Is(err, context.Canceled) || errors.Is(err, errcode.ErrSideEffect) {
			t.Errorf("%q: after the call, written = %t and error = %v, want only the cancellation", allow, written, err)
		}
	}
}
