package store

import (
	"bufio"
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/raft"
)

type writtenLine struct {
	Index   uint64 `json:"index"`
	Command string `json:"command"`
	Answer  string `json:"answer"`
}

// writtenLog is a log that an earlier version wrote, with what it answered (testdata/level1: 700 random commands of the
// version before levels).
func writtenLog(t testing.TB, dir string) (log []raft.Entry, answers []string) {
	t.Helper()
	f, err := os.Open(filepath.Join("testdata", dir, "log.jsonl"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for lines := bufio.NewScanner(f); lines.Scan(); {
		var line writtenLine
		if err := json.Unmarshal(lines.Bytes(), &line); err != nil {
			t.Fatal(err)
		}
		log = append(log, raft.Entry{Index: line.Index, Term: 1, Data: append([]byte{1}, line.Command...)})
		answers = append(answers, line.Answer)
	}
	if len(log) < 500 {
		t.Fatalf("%d commands", len(log))
	}
	return log, answers
}

// At level 1 this version matches the version before levels: the same results, snapshot bytes and bundle, and no new
// marks in the folder.
func TestLevel1IsTheVersionBefore(t *testing.T) { sameAsBefore(t, "level1", 1) }

// The same of level 2, which is the first release's (testdata/level2: 1200 random commands).
func TestLevel2IsTheFirstRelease(t *testing.T) { sameAsBefore(t, "level2", 2) }

// Level 3 is released too, so its sample never changes (testdata/level3: random commands of all three levels).
func TestLevel3Stays(t *testing.T) { sameAsBefore(t, "level3", 3) }

// So is level 4 (testdata/level4: random commands of all four levels, as release 8e56fc6e applied them).
func TestLevel4Stays(t *testing.T) { sameAsBefore(t, "level4", 4) }

// And level 5 (testdata/level5: commands of all five levels, as release 1db91e07 applied them).
func TestLevel5Stays(t *testing.T) { sameAsBefore(t, "level5", 5) }

func sameAsBefore(t *testing.T, written string, level uint32) {
	golden := func(name string) []byte {
		t.Helper()
		raw, err := os.ReadFile(filepath.Join("testdata", written, name))
		if err != nil {
			t.Fatal(err)
		}
		return raw
	}
	log, answers := writtenLog(t, written)
	dir := stateDir(t)
	s := openAt(t, dir)
	for i, res := range s.ApplyBatch(log) {
		if withoutWording(t, string(res)) != withoutWording(t, answers[i]) {
			t.Errorf("entry %d answers %s, and once answered %s", log[i].Index, res, answers[i])
		}
	}
	want := golden("snapshot")
	if !bytes.Equal(snapshotOf(t, s), want) {
		t.Error("the snapshot is another one than the version before took")
	}
	again := openAt(t, stateDir(t))
	if err := again.Restore(bytes.NewReader(want)); err != nil {
		t.Fatal(err)
	}
	checkConsistent(t, again)
	for _, s := range []*Store{s, again} {
		bundle, err := json.Marshal(s.Bundle())
		if err != nil || !bytes.Equal(append(bundle, '\n'), golden("bundle.json")) || s.Level() != level {
			t.Errorf("level %d, bundle %s, %v", s.Level(), bundle, err)
		}
	}
	if !bytes.Equal(snapshotOf(t, again), want) {
		t.Error("a restored store gives another snapshot")
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	raw, err := os.ReadFile(filepath.Join(dir, markerFile))
	var m struct {
		Format int    `json:"format"`
		Size   int64  `json:"size"`
		CRC32C uint32 `json:"crc32c"`
	}
	if err != nil || decodeStrict(raw, &m) != nil || m.Format != int(level) {
		t.Errorf("the marker is %s, %v", raw, err)
	}
}
