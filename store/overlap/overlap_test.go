package overlap

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestFindAgreesWithAScan(t *testing.T) {
	names := []string{"/", "a", "a/", "a/b", "a/b/*", "a/b/c", "a-b", "ab", "b/", "b/a"}
	covers := func(x, y string) bool {
		x = strings.TrimSuffix(x, "*")
		return x == "/" || x == y || strings.HasSuffix(x, "/") && strings.HasPrefix(y, x)
	}
	x, all := New[string](), []Key{}
	for _, a := range names {
		for _, b := range names {
			for _, id := range []string{"kept", "removed"} {
				x.Put(Key{a, b, id}, fmt.Sprint(Key{a, b, id}))
			}
			x.Remove(Key{a, b, "removed"})
			all = append(all, Key{a, b, "kept"})
		}
	}
	for _, q := range all {
		var want []string
		for _, k := range all {
			if (covers(k.A, q.A) || covers(q.A, k.A)) && (covers(k.B, q.B) || covers(q.B, k.B)) {
				want = append(want, fmt.Sprint(k))
			}
		}
		got, complete := x.Find(q.A, q.B, 1000)
		slices.Sort(got)
		if slices.Sort(want); !complete || !slices.Equal(got, want) {
			t.Errorf("%v: got %v (complete: %t), want %v", q, got, complete, want)
		}
		if _, complete := x.Find(q.A, q.B, len(want)-1); complete {
			t.Errorf("%v: the answer is called complete although its limit is too low", q)
		}
	}
}

// The limit counts the records that a search looks at, so this shows that it skips the others.
func TestFindSkipsOtherRecords(t *testing.T) {
	x := New[int]()
	for i := range 5000 {
		x.Put(Key{fmt.Sprint("ns/shop/", i), "db", ""}, i)
		x.Put(Key{"web", fmt.Sprint("ns/lab/", i), ""}, i)
	}
	x.Put(Key{"ns/shop/web", "ns/pay/api", ""}, -1)
	for _, q := range [][2]string{
		{"ns/shop/web", "*"}, {"*", "ns/pay/api"}, {"ns/shop/*", "ns/pay/*"}, {"ns/shop/web", "ns/pay/api"},
		{"*", "ns/pay/*"},
	} {
		if got, complete := x.Find(q[0], q[1], 1); !complete || !slices.Equal(got, []int{-1}) {
			t.Errorf("%v: got %v (complete: %t)", q, got, complete)
		}
	}
}
