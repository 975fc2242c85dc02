package breadth

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// The two sizes, as indexes.
const (
	usual = iota
	large
)

// Report holds the results of the rows that were asked for.
type Report struct {
	entries int // at the usual size
	// start is the CPU time of a command that does nothing. It would hide the growth of a cheap row.
	start   [2]time.Duration
	results []*result
}

type result struct {
	row
	costs  [2]cost
	failed bool
}

func (c cost) total() time.Duration { return c.member + c.client }

func (r *Report) find(name string) *result {
	i := slices.IndexFunc(r.results, func(res *result) bool { return res.name == name })
	if i < 0 {
		return nil
	}
	return r.results[i]
}

// growth divides a row's cost at the large size by that at the usual one. Each counts as at least 10 ms.
func (r *Report) growth(res *result) float64 {
	work := func(size int) float64 {
		took := res.costs[size].total()
		if res.line != "" {
			took -= min(r.start[size], res.costs[size].client)
		}
		return max(took, 10*time.Millisecond).Seconds()
	}
	return work(large) / work(usual)
}

// miss names the bound that a row exceeds, if any.
func (r *Report) miss(res *result) string {
	took := res.costs[large]
	switch {
	case res.failed:
		return "failed"
	case r.growth(res) > growthLimit && took.total() > growthFloor:
		return fmt.Sprintf("grows more than %d times", growthLimit)
	case res.bound == oneRecord && took.member > oneRecordLimit:
		return fmt.Sprintf("more than %v at the member", oneRecordLimit)
	case res.bound == fewChanges && took.total() > fewChangesLimit:
		return fmt.Sprintf("more than %v", fewChangesLimit)
	case res.bound == oneDay && took.member.Seconds() > oneDayShare*r.find(res.whole).costs[large].member.Seconds():
		return fmt.Sprintf("more than %.0f %% of the whole log's cost", 100*oneDayShare)
	}
	return ""
}

// Failed reports whether an operation did not end as it should.
func (r *Report) Failed() bool {
	return slices.ContainsFunc(r.results, func(res *result) bool { return res.failed })
}

// Table shows every row in Markdown, the most expensive first, and then lists the bounds that are missed.
func (r *Report) Table() string {
	var misses []string
	for _, res := range r.results {
		if miss := r.miss(res); miss != "" {
			misses = append(misses, fmt.Sprintf("- `%s`: %s\n", res.name, miss))
		}
	}
	return fmt.Sprintf("%s\nRows that miss a bound: %d of %d\n%s", r.table(func(*result, int) bool { return true }),
		len(misses), len(r.results), strings.Join(misses, ""))
}

// Summary is the table for the manual. It has the rows that miss a bound, and the most expensive rows under each bound.
func (r *Report) Summary() string {
	shown := map[bound]int{growthOnly: 8, oneRecord: 5, fewChanges: 5, oneDay: 4}
	return r.table(func(res *result, rank int) bool {
		return rank < shown[res.bound] || r.miss(res) != ""
	})
}

// table has the rows that show selects. A row's rank counts the more expensive rows under the same bound.
func (r *Report) table(show func(res *result, rank int) bool) string {
	var w strings.Builder
	fmt.Fprintf(&w, "| Operation | %d entries | %d entries | The member's share | Growth |\n", r.entries, 10*r.entries)
	w.WriteString("| --- | --- | --- | --- | --- |\n")

	// What a bound limits decides the order, so that the rows which are closest to it come first.
	limited := func(res *result) time.Duration {
		if res.bound == oneRecord {
			return res.costs[large].member
		}
		return res.costs[large].total()
	}
	ranks := map[bound]int{}
	for _, res := range slices.SortedStableFunc(slices.Values(r.results), func(a, b *result) int {
		return cmp.Compare(limited(b), limited(a))
	}) {
		if show(res, ranks[res.bound]) {
			fmt.Fprintf(&w, "| `%s` | %.2f s | %.2f s | %.2f s | %.1f |\n", res.name,
				res.costs[usual].total().Seconds(), res.costs[large].total().Seconds(),
				res.costs[large].member.Seconds(), r.growth(res))
		}
		ranks[res.bound]++
	}
	return w.String()
}
