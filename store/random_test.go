package store

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/raft"
	"countersign.io/countersign/store/ruleindex"
)

// randomLog makes commands of every kind, many of which are refused. It applies each one to a state of its own, from
// which the generators take the keys and revisions that a later command needs in order to succeed.
type randomLog struct {
	t     testing.TB
	rnd   *rand.Rand
	model *applier
	out   []raft.Entry
	index uint64
	clock time.Time
}

func newRandomLog(t testing.TB, rnd *rand.Rand) *randomLog {
	t.Helper()
	tx := must[*bbolt.Tx](t)(openAt(t, stateDir(t)).db.Begin(true))
	model := must[*applier](t)(newApplier(tx, td, ruleindex.Index{}))
	t.Cleanup(func() { model.tx.Rollback() })
	return &randomLog{t: t, rnd: rnd, model: model, clock: now}
}

// randomCommands returns a log of about n commands that passes through every feature level. The newest level gets a
// share of the log that is four times as large as that of the others.
func randomCommands(t testing.TB, rnd *rand.Rand, n int) []raft.Entry {
	t.Helper()
	l := newRandomLog(t, rnd)
	for i := range n {
		if level := uint32(min(1+i*(Level+3)/n, Level)); level > l.model.level {
			l.add(setLevel, setLevelData{level})
		}
		l.addAny()
	}
	return l.out
}

// add appends a command to the log, and returns its entry.
func (l *randomLog) add(typ string, data any) raft.Entry {
	l.t.Helper()
	l.model.before = l.index
	l.index += 1 + uint64(l.rnd.IntN(3)) // raft's own entries leave gaps
	l.clock = l.clock.Add(time.Duration(l.rnd.IntN(30)) * time.Second)
	e := raft.Entry{Index: l.index, Term: 1, Data: must[[]byte](l.t)(encodeCommand(typ, l.clock, data))}

	if _, err := l.model.apply(e); err != nil {
		l.t.Fatalf("the command %s stops the store: %v", e.Data[1:], err)
	}
	l.out = append(l.out, e)
	return e
}

// addOneOf appends a command of one of the given types, chosen by the weights of their generators.
func (l *randomLog) addOneOf(types ...string) raft.Entry {
	typ := l.weighted(types)
	return l.add(typ, generators()[typ].data(l))
}

// addAny appends a command of any type. It prefers those that the present level has introduced, and rarely takes one
// that needs a higher level.
func (l *randomLog) addAny() raft.Entry {
	level := l.model.level
	switch newest := commandsOfLevels(level, level); {
	case l.oneIn(20):
		return l.addOneOf(commandsOfLevels(1, Level)...)
	case len(newest) > 0 && l.oneIn(3):
		return l.addOneOf(newest...)
	}
	return l.addOneOf(commandsOfLevels(1, level)...)
}

// commandsOfLevels returns the sorted names of the commands that these levels have introduced.
func commandsOfLevels(from, to uint32) []string {
	all := generators()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(typ string) bool {
		return all[typ].level < from || all[typ].level > to
	})
}

func (l *randomLog) weighted(types []string) string {
	all := generators()
	var lots []string
	for _, typ := range types {
		lots = append(lots, slices.Repeat([]string{typ}, all[typ].weight)...)
	}
	return oneOf(l, lots...)
}

func (l *randomLog) id(what string) string  { return fmt.Sprintf("%s-%d", what, l.rnd.IntN(25)) }
func (l *randomLog) few(what string) string { return fmt.Sprintf("%s-%d", what, l.rnd.IntN(6)) }
func (l *randomLog) yes() bool              { return l.oneIn(2) }
func (l *randomLog) oneIn(n int) bool       { return l.rnd.IntN(n) == 0 }

func oneOf[T any](l *randomLog, choices ...T) T { return choices[l.rnd.IntN(len(choices))] }

// uses decides whether a record gets fields that need this level. That is rare while the store must refuse them.
func (l *randomLog) uses(level uint32) bool {
	if l.model.level < level {
		return l.oneIn(20)
	}
	return l.oneIn(3)
}

// within returns a time between now and d from now.
func (l *randomLog) within(d time.Duration) time.Time {
	return l.clock.Add(time.Duration(1+l.rnd.Int64N(int64(d/time.Second))) * time.Second)
}

// ifRevision returns a condition for a record that has this revision: none, one that holds, or one that fails.
func (l *randomLog) ifRevision(revision uint64) uint64 {
	return oneOf(l, 0, 0, revision, revision, revision+1)
}

// stored returns one of the table's records. Sometimes, and if there is none, it returns the table's sample, which the
// state lacks.
func stored[T any](l *randomLog, tb *table[T]) *T {
	return storedWith(l, tb, func(*T) bool { return true })
}

// storedWith is like stored, but mostly returns a record that fits.
func storedWith[T any](l *randomLog, tb *table[T], fits func(*T) bool) *T {
	all := must[[]*T](l.t)(tb.all(l.model.state))
	if !l.oneIn(8) {
		all = slices.DeleteFunc(all, func(r *T) bool { return !fits(r) })
	}
	if len(all) == 0 || l.oneIn(8) {
		return must[*T](l.t)(tb.decode(nil, []byte(tb.sample)))
	}
	return oneOf(l, all...)
}
