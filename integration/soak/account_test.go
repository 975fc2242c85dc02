package main

import (
	"testing"
	"time"
)

func TestAccount(t *testing.T) {
	now := time.Now()
	has := func(ids ...string) notice {
		return notice{
			Event: has, Who: "1/0", IDs: ids, Now: now, From: now.Add(-time.Minute), Until: now.Add(time.Minute),
		}
	}
	gone := func(a *account, by time.Duration) { a.entries["x"] = fact{who: "1/0", since: time.Now().Add(-by)} }
	for name, c := range map[string]struct {
		do   func(*account)
		want counts
	}{
		"renewed": {func(a *account) { a.take(has("x")); a.take(has("x")) }, counts{}},
		"lost while it was live": {
			func(a *account) { a.take(has("x")); a.take(notice{Event: lost, Who: "1/0", Now: now}) }, counts{taken: 1},
		},
		"one of two lost": {func(a *account) { a.take(has("x", "y")); a.take(has("y")) }, counts{taken: 1}},
		"lost over a restart": {func(a *account) {
			a.take(has("x"))
			a.stopped([]string{"1/0"}, false)
			a.take(has("y"))
		}, counts{taken: 1}},
		"lost in a reboot": {
			func(a *account) { a.take(has("x")); a.stopped([]string{"1/0"}, true); a.take(has("y")) }, counts{},
		},
		"lost after its end": {func(a *account) {
			a.take(has("x"))
			a.take(notice{Event: lost, Who: "1/0", Now: now.Add(time.Hour)})
		}, counts{}},
		"lost before its beginning": {func(a *account) {
			a.take(has("x"))
			a.take(notice{Event: lost, Who: "1/0", Now: now.Add(-time.Hour)})
		}, counts{}},
		"lost as its entry was": {
			func(a *account) { a.take(has("x")); a.knows("1/0", "x", false); a.take(has("y")) }, counts{},
		},
		"lost as its entry may be": {func(a *account) { a.take(has("x")); a.doubts("x"); a.take(has("y")) }, counts{}},
		"given after its end": {func(a *account) {
			a.take(notice{Event: expired, Who: "1/0", IDs: []string{"x"}, Now: now})
		}, counts{expired: 1}},
		"given soon after its entry's end": {func(a *account) { gone(a, time.Minute); a.take(has("x")) }, counts{}},
		"given long after its entry's end": {
			func(a *account) { gone(a, time.Hour); a.take(has("x")) }, counts{stale: 1},
		},
		"left long after its entry's end": {
			func(a *account) { a.take(has("x")); gone(a, time.Hour); a.differs() }, counts{stale: 1},
		},
	} {
		a := newAccount(t.Logf)
		a.knows("1/0", "x", true)
		if c.do(a); a.counts() != c.want {
			t.Errorf("%s: %v, want %v", name, a.counts(), c.want)
		}
	}
}
