package relay

import (
	"cmp"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/hostnames"
)

// tally adds up traffic by flow and minute. The zero value is empty.
type tally struct {
	counts map[bucket]*identity.Traffic
	size   int // the sum of the flows' sizes
}

type bucket struct {
	identity.Flow
	minute int64 // since 1970; zero: several minutes
}

func minuteOf(t time.Time) int64 { return t.Unix() / 60 }

func (y *tally) add(t identity.Traffic, minute int64) {
	b := bucket{t.Flow, minute}
	if sum := y.counts[b]; sum != nil {
		sum.Add(&t)
		return
	}
	if y.counts == nil {
		y.counts = map[bucket]*identity.Traffic{}
	}
	y.counts[b] = new(t)
	y.size += b.Size()
}

func (y *tally) remove(b bucket) identity.Traffic {
	t := y.counts[b]
	if delete(y.counts, b); len(y.counts) == 0 {
		y.counts = nil
	}
	y.size -= b.Size()
	return *t
}

// folds are the details that a count gives up, in order. Its kind, its outcome and its number always stay.
var folds = []func(*bucket){
	func(b *bucket) { foldText(&b.Path) },
	func(b *bucket) { b.minute = 0 },
	func(b *bucket) {
		if hostnames.IsHostOrAddress(&b.Flow) {
			b.Peer = identity.Folded
		}
	},
	func(b *bucket) { foldText(&b.From, &b.Peer, &b.Method) },
	func(b *bucket) { foldText(&b.Rule, &b.ShadowRule, &b.Reason) },
	func(b *bucket) {
		if b.Kind == identity.TrafficReread {
			b.Secret, b.Version = identity.Folded, 0
		} else if b.Port, b.Method, b.Path, b.Reason = 0, "", "", ""; b.Peer == "" {
			b.From = identity.Folded
		}
	},
}

func foldText(fields ...*string) {
	for _, f := range fields {
		if *f != "" {
			*f = identity.Folded
		}
	}
}

// fold shrinks a tally that exceeds limit to three quarters of it, so that it need not fold at every report. The
// smallest counts go first. It returns how often a count lost a detail.
func (y *tally) fold(limit int) (n uint64) {
	if y.size <= limit {
		return 0
	}
	type entry struct {
		bucket
		count uint64
	}
	for _, fold := range folds {
		entries := make([]*entry, 0, len(y.counts))
		for b, t := range y.counts {
			entries = append(entries, &entry{b, t.Count})
		}
		slices.SortFunc(entries, func(a, b *entry) int {
			return cmp.Or(cmp.Compare(a.count, b.count), cmp.Compare(a.minute, b.minute))
		})
		for _, e := range entries {
			if y.size <= limit*3/4 {
				return n
			}
			to := e.bucket
			if fold(&to); to != e.bucket {
				t := y.remove(e.bucket)
				t.Flow = to.Flow
				y.add(t, to.minute)
				n++
			}
		}
	}
	return n
}

// due returns the buckets up to a minute, the oldest first. Those after the present minute are due too, because the
// clock was set back.
func (y *tally) due(upTo, present int64) (out []bucket) {
	for b := range y.counts {
		if b.minute <= upTo || b.minute > present {
			out = append(out, b)
		}
	}
	slices.SortFunc(out, func(a, b bucket) int { return cmp.Compare(a.minute, b.minute) })
	return out
}
