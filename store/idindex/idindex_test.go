package idindex

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

const home = "spiffe://example.org"

type generator struct{ *rand.Rand }

func (g generator) pick(from ...string) string { return from[g.IntN(len(from))] }

func (g generator) path(segments ...string) string {
	text := g.pick(home, home, home, home, "spiffe://partner.example", "{k8s:ns}", "")
	for range g.IntN(4) {
		text += "/" + g.pick(segments...)
	}
	return text
}

func (g generator) pattern() identity.Pattern {
	return identity.Pattern(g.path("a", "b", "ab", "aba", "a-b") + g.pick("", "", "/*"))
}

// entry includes malformed templates and selectors with wildcards, because requests are authorized before they are
// validated.
func (g generator) entry() identity.Entry {
	e := identity.Entry{SPIFFEID: g.path("a", "b", "ab", "{k8s:ns}", "{k8s:sa}", "a{k8s:sa}", "{k8s:sa}a", "a{k8s:ns}a",
		"{k8s:ns}-{k8s:sa}", "{k8s:ns}", g.pick("{", "*", "[", "a?"))}
	if g.IntN(2) == 0 {
		e.Selectors = []identity.Selector{identity.Selector("k8s:ns:" + g.pick("a", "b", "a/b", "*", "[", `\a`))}
	}
	return e
}

func TestIndexAgreesWithMayGive(t *testing.T) {
	g := generator{rand.New(rand.NewPCG(1, 2))}
	var byEntry, byPattern Index[int]
	var entries []identity.Entry
	var patterns []identity.Pattern
	for i := range 400 {
		e, p := g.entry(), g.pattern()
		entries, patterns = append(entries, e), append(patterns, p)
		byEntry.Add(OfTemplate(e.SPIFFEID, e.Selectors), strconv.Itoa(i), i)
		byPattern.Add(OfPattern(p), strconv.Itoa(i), i)
	}
	const removed = 100
	remove := func(i int) {
		byEntry.Remove(OfTemplate(entries[i].SPIFFEID, entries[i].Selectors), strconv.Itoa(i))
		byPattern.Remove(OfPattern(patterns[i]), strconv.Itoa(i))
	}
	for i := range removed {
		remove(i)
	}

	matches := 0
	compare := func(query any, found []int, gives func(int) bool) {
		var want []int
		for i := removed; i < len(entries); i++ {
			if gives(i) {
				want = append(want, i)
			}
		}
		matches += len(want)
		if got := slices.DeleteFunc(found, func(i int) bool { return !gives(i) }); !slices.Equal(got, want) {
			t.Fatalf("the records that overlap %v = %v, want %v", query, got, want)
		}
	}
	for range 300 {
		e, p := g.entry(), g.pattern()
		compare(p, slices.Sorted(byEntry.Overlapping(OfPattern(p))), func(i int) bool {
			return identity.MayGive(entries[i].SPIFFEID, entries[i].Selectors, p)
		})
		compare(e, slices.Sorted(byPattern.Overlapping(OfTemplate(e.SPIFFEID, e.Selectors))), func(i int) bool {
			return identity.MayGive(e.SPIFFEID, e.Selectors, patterns[i])
		})
	}
	if matches < 1000 {
		t.Errorf("only %d pairs overlapped, want at least 1000", matches)
	}

	for i := range entries {
		remove(i)
	}
	if n := len(byEntry.groups) + len(byPattern.groups); n != 0 {
		t.Errorf("the empty indexes have %d groups, want none", n)
	}
}

func TestLongTemplatesAreFoundByTheirStart(t *testing.T) {
	for _, value := range []string{"a", strings.Repeat("a", 500), strings.Repeat("a/", 250) + "a"} {
		for _, repeats := range []int{1, 3, maxSegments - 5, maxSegments - 4, maxSegments - 3, 200} {
			template := home + "/shop" + strings.Repeat("/{k8s:ns}", repeats)
			n := OfTemplate(template, []identity.Selector{identity.Selector("k8s:ns:" + value)})
			size := 0
			for _, s := range n.segments {
				size += len(s.head) + len(s.tail)
			}
			if len(n.segments) > maxSegments || size > maxGlobBytes {
				t.Errorf("%d times %.10q gives %d segments with %d bytes, want at most %d with %d",
					repeats, value, len(n.segments), size, maxSegments, maxGlobBytes)
			}

			var byEntry Index[int]
			byEntry.Add(n, "entry", 0)
			id := home + "/shop" + strings.Repeat("/"+value, repeats)
			for p, want := range map[string]bool{
				id: true, id[:strings.LastIndexByte(id, '/')] + "/*": true, home + "/*": true,
				home + "/shop": false, home + "/other/*": false,
			} {
				var byPattern Index[int]
				asked, all := OfPattern(identity.Pattern(p)), func(int) bool { return true }
				byPattern.Add(asked, "pattern", 0)
				if byEntry.Any(asked, all) != want || byPattern.Any(n, all) != want {
					t.Errorf("%d times %.10q overlaps %.60s = %t, want %t", repeats, value, p, !want, want)
				}
			}
		}
	}
}

func TestSearchReadsFewOfManyRecords(t *testing.T) {
	const records, most = 2000, 40
	name := func(format string, i int) Name {
		text := home + fmt.Sprintf(format, i)
		if text[len(text)-1] == '*' {
			return OfPattern(identity.Pattern(text))
		}
		return OfTemplate(text, nil)
	}
	for _, c := range []struct{ stored, asked string }{
		{"/ns/n%d/sa/web", "/ns/n%d/*"},
		{"/ns/n%d/*", "/ns/n%d/sa/{k8s:sa}"},
		{"/ns/n%d/sa/a%[1]d", "/ns/{k8s:ns}/sa/a%d"},
		{"/ns/{k8s:ns}/sa/a%d", "/ns/shop/sa/a%d"},
		{"/svc/a%d-{k8s:sa}", "/svc/a%d-web"},
		{"/svc/{k8s:sa}-a%d", "/svc/web-a%d"},
		{"/svc/a%d-web", "/svc/a%d-{k8s:sa}"},
	} {
		var x Index[int]
		for i := range records {
			x.Add(name(c.stored, i), strconv.Itoa(i), i)
		}
		for asked, want := range map[int][]int{1234: {1234}, 9999: nil} {
			if got := slices.Collect(x.Overlapping(name(c.asked, asked))); !slices.Equal(got, want) {
				t.Errorf("%+v: the search for %d found %v, want %v", c, asked, got, want)
			}
			if read := len(slices.Collect(x.candidates(name(c.asked, asked)))); read > most {
				t.Errorf("%+v: the search for %d read %d records, want at most %d", c, asked, read, most)
			}
		}
	}
}
