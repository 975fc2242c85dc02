package store

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
)

// replicatedCommands returns the name of every command that the store understands. Not all of them are in handlers,
// so it offers handlerOf every quoted word of the package's source, also as the name of a table.
func replicatedCommands(t *testing.T) []string {
	names := slices.Collect(maps.Keys(handlers))
	quoted := regexp.MustCompile(`"(\w+)"`)
	for _, file := range must[[]string](t)(filepath.Glob("*.go")) {
		for _, word := range quoted.FindAllSubmatch(must[[]byte](t)(os.ReadFile(file)), -1) {
			for _, prefix := range []string{"", putPrefix, deletePrefix, resealPrefix} {
				if _, ok := handlerOf(prefix + string(word[1])); ok {
					names = append(names, prefix+string(word[1]))
				}
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func withoutGenerator(t *testing.T) []string {
	return slices.DeleteFunc(replicatedCommands(t), func(typ string) bool { return generators()[typ].data != nil })
}

func TestEveryCommandHasAGenerator(t *testing.T) {
	if missing := withoutGenerator(t); len(missing) > 0 {
		t.Errorf("the random log lacks the commands %v: add them to newGenerators", missing)
	}
	known := replicatedCommands(t)
	for typ := range generators() {
		if !slices.Contains(known, typ) {
			t.Errorf("there is a generator for %s, which is no command", typ)
		}
	}
}

func TestNewCommandsAreNoticed(t *testing.T) {
	addToyTable(t)
	got := withoutGenerator(t)
	for _, want := range []string{"delete_toy", "put_toy", "reseal_toy"} {
		if !slices.Contains(got, want) {
			t.Errorf("the commands without a generator are %v, want %s among them", got, want)
		}
	}
}

// applyOne applies an entry, and returns its command's type, whether the state has changed, and the refusal if there is
// one. A refused command must change nothing.
func applyOne(t *testing.T, s *Store, e raft.Entry) (typ string, changed bool, refusal error) {
	t.Helper()
	before, _ := s.DigestAt(s.Revision())
	results := s.ApplyBatch([]raft.Entry{e})
	noErr(t, s.Err())

	changed, refusal = digestOf(t, s) != before, decodeResult(results[0], nil)
	if changed && refusal != nil {
		t.Fatalf("%s was refused (%v), but has changed the state", e.Data[1:], refusal)
	}
	return must[command](t)(decodeCommand(e.Data)).Type, changed, refusal
}

// Each command is refused at every level below its own. It takes effect at its own level, and still at the newest one.
func TestEveryCommandAtItsLevel(t *testing.T) {
	l, s := newRandomLog(t, rand.New(rand.NewPCG(3, 4))), openAt(t, stateDir(t))
	s.ApplyBatch([]raft.Entry{l.addOneOf(putMember)})

	for level := uint32(1); level <= Level; level++ {
		if _, _, err := applyOne(t, s, l.add(setLevel, setLevelData{level})); err != nil || s.Level() != level {
			t.Fatalf("the level is %d (%v), want %d", s.Level(), err, level)
		}

		for _, typ := range commandsOfLevels(level+1, Level) {
			_, _, err := applyOne(t, s, l.addOneOf(typ))
			wantErr(t, err, identity.ErrPrecondition, fmt.Sprintf(
				"%s needs feature level %d, but the cluster is at level %d", typ, generators()[typ].level, level))
		}

		waiting := commandsOfLevels(level, level)
		if level == Level {
			waiting = commandsOfLevels(1, Level)
		}
		waiting = slices.DeleteFunc(waiting, func(typ string) bool {
			onlyInANewCluster := typ == createAuthority && level > 1
			return typ == setLevel || onlyInANewCluster // set_level has just taken effect
		})

		lastRefusal := map[string]error{}
		for try := 0; len(waiting) > 0 && try < 20_000; try++ {
			var e raft.Entry
			if l.oneIn(4) {
				e = l.addOneOf(waiting...)
			} else {
				e = l.addAny() // it makes the records that the others need
			}
			typ, changed, err := applyOne(t, s, e)
			lastRefusal[typ] = err
			waiting = slices.DeleteFunc(waiting, func(other string) bool { return changed && other == typ })
		}
		for _, typ := range waiting {
			t.Errorf("at level %d, no %s has changed the state; the last refusal was: %v", level, typ, lastRefusal[typ])
		}
		checkConsistent(t, s)
	}
}
