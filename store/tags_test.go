package store

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// The indexes follow random commands of level 5, and its generations survive a snapshot.
func TestTagsFollowTheRecords(t *testing.T) {
	l := newRandomLog(t, rand.New(rand.NewPCG(5, 5)))
	for range 150 {
		l.addAny()
	}
	l.add(setLevel, setLevelData{level5})
	for range 900 {
		if l.yes() {
			l.addAny()
		} else {
			l.addOneOf(commandsOfLevels(1, 1)...)
		}
	}
	s := openAt(t, stateDir(t))
	sorted := func(index origin.Tags) origin.Tags {
		out := origin.Tags{}
		for tag, names := range index {
			out[tag] = slices.Sorted(slices.Values(names))
		}
		return out
	}
	for batch := range slices.Chunk(l.out, 7) {
		s.ApplyBatch(batch)
		for table := range origin.Tables {
			s.Tagged(table, 1)
			if got, want := sorted(s.view.tags[table]), sorted(s.view.buildTags(table)); !reflect.DeepEqual(got, want) {
				t.Fatalf("at %d, table %d has %v, want %v", batch[0].Index, table, got, want)
			}
		}
		byScan := origin.OfEndedNodes(s.KubeClusters(), maps.Values(s.view.agents))
		got, want := slices.Sorted(maps.Keys(s.view.tags[origin.EndedNodes])), slices.Sorted(maps.Keys(byScan))
		if !slices.Equal(got, want) {
			t.Fatalf("at %d, the ended nodes are %v, want %v", batch[0].Index, got, want)
		}
	}
	restored := openAt(t, stateDir(t))
	noErr(t, restored.Restore(bytes.NewReader(snapshotOf(t, s))))
	for table := range origin.Tables {
		if !reflect.DeepEqual(sorted(restored.view.buildTags(table)), sorted(s.view.tags[table])) {
			t.Errorf("table %d has other tags after a restore", table)
		}
	}
	entries, _ := restored.Entries("", 100)
	if !slices.ContainsFunc(entries, func(e *identity.Entry) bool { return e.Generation != 0 }) {
		t.Error("no entry has a generation")
	}
}
