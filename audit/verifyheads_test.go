package audit

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/audit/anchor"
)

// headsOf returns a log of member m1 with the heads of these lines, which count from 1.
func headsOf(t *testing.T, all [][]byte, numbers ...int) anchor.Log {
	l := anchor.Log{Member: "m1"}
	for _, n := range numbers {
		r := must(Parse(all[n-1]))(t)
		l.Heads = append(l.Heads, anchor.Head{Seq: r.Seq, Hash: Hash(all[n-1]), Time: r.Time})
	}
	return l
}

func rulesOf(logs ...anchor.Log) *anchor.Rules {
	return &anchor.Rules{Set: &anchor.Set{Member: "m1", Logs: logs}}
}

// wantResult wants one fault with the text, or none if the text is empty, and a note with the other.
func wantResult(t *testing.T, name string, r Report, fault, note string) {
	t.Helper()
	if fault == "" && len(r.Faults) > 0 ||
		fault != "" && (len(r.Faults) != 1 || !strings.Contains(r.Faults[0].String(), fault)) {
		t.Errorf("%s: want the fault %q, got %v", name, fault, r.Faults)
	}
	if got := strings.Join(r.Notes, "; "); !strings.Contains(got, note) || note == "" && got != "" {
		t.Errorf("%s: want the note %q, got %q", name, note, got)
	}
}

func TestVerifyAgainstHeads(t *testing.T) {
	former, _ := signedLog(t)
	good, _ := signedLog(t)
	later, _ := signedLog(t)
	n := len(good)
	own, headless := headsOf(t, good, 3, n-1), anchor.Log{Member: "m1"}
	rewritten := slices.Clone(good)
	rewritten[4] = bytes.Replace(rewritten[4], []byte("E1"), []byte("E2"), 1)
	rechain(t, rewritten, 5)
	lost := headsOf(t, former, 3, 9)
	lost.Number, lost.Loss = 7, &anchor.Loss{FoundAt: time.Now()}
	settled := lost
	settled.Loss = &anchor.Loss{AcknowledgedBy: "alice", Reason: "a snapshot"}
	for _, c := range []struct {
		name        string
		lines       [][]byte
		logs        []anchor.Log
		live, part  bool
		fault, note string
	}{
		{name: "untouched", lines: good, logs: []anchor.Log{own}},
		{name: "only the tail after the head is gone", lines: good[:n-1], logs: []anchor.Log{own}},
		{name: "cut off", lines: good[:n-2], logs: []anchor.Log{own}, fault: "truncated"},
		{name: "cut before every head", lines: good[:2], logs: []anchor.Log{own}, fault: "truncated"},
		{name: "emptied", logs: []anchor.Log{own}, fault: "no audit records"},
		{name: "emptied, at the member", logs: []anchor.Log{own}, live: true, fault: "truncated"},
		{name: "chained anew", lines: rewritten, logs: []anchor.Log{own}, fault: "records 4 to"},
		{name: "begun anew", lines: later, logs: []anchor.Log{own}, fault: "different hash"},
		{name: "a copy of the start", lines: good[:6], logs: []anchor.Log{own}, part: true, note: "lacks the newest"},
		{name: "an altered copy", lines: rewritten, logs: []anchor.Log{own}, part: true, fault: "different hash"},
		{name: "no heads", lines: good, note: "no hash of the audit log"},
		{name: "a replaced member", lines: good, logs: []anchor.Log{headsOf(t, former, 9), own}},
		{name: "before its first head", lines: later, logs: []anchor.Log{own, headless}},
		{name: "its predecessor", lines: former, logs: []anchor.Log{headsOf(t, former, 9), own}, note: "current log"},
		{
			name: "its predecessor's, at the member", lines: former, logs: []anchor.Log{headsOf(t, former, 9), own},
			live: true, fault: "different hash",
		},
		{name: "its predecessor, cut off", lines: good[:2], logs: []anchor.Log{own, headless}, fault: "truncated"},
		{name: "after a loss", lines: good, logs: []anchor.Log{lost, own}, fault: "acknowledge --log 7"},
		{name: "the lost log itself", lines: former, logs: []anchor.Log{lost, own}, note: "current log"},
		{name: "after an acknowledged loss", lines: good, logs: []anchor.Log{settled, own}, note: "a snapshot"},
	} {
		rules := rulesOf(c.logs...)
		rules.Live = c.live
		wantResult(t, c.name, verify(t, c.lines, VerifyConfig{Whole: !c.part, Anchors: rules}), c.fault, c.note)
	}
}

// The predecessor's clock was ahead when it recorded its last head.
func TestHeadFromAWrongClock(t *testing.T) {
	former, _ := signedLog(t)
	later, _ := signedLog(t)
	old := headsOf(t, former, 3, 9)
	old.Heads[1].Time = old.Heads[1].Time.Add(2 * time.Hour)
	rules := rulesOf(old, anchor.Log{Member: "m1"})
	rules.Time = must(Parse(later[len(later)-1]))(t).Time
	rule := VerifyConfig{Whole: true, Anchors: rules}
	wantResult(t, "the successor", verify(t, later, rule), "", "")
	wantResult(t, "the predecessor, cut off", verify(t, former[:2], rule), "truncated", "")
}

// Heads whose records retention has removed raise no alarm.
func TestHeadsAndRetention(t *testing.T) {
	l := start(t, privateDir(t), func(c *Config) { c.MaxSize, c.KeepBytes = MaxLine, 2*MaxLine })
	first, _ := l.Head()
	record(t, l.Log, 1000)
	eventually(t, "retention", func() bool { return must(listFiles(l.dir))(t)[0] > 1 })
	last, _ := l.Head()
	for _, h := range []anchor.Head{first, last} {
		if !must(l.Holds(t.Context(), h))(t) {
			t.Errorf("head %d counts as lost", h.Seq)
		}
	}
	l.stop()
	rules := rulesOf(anchor.Log{Member: "m1", Heads: []anchor.Head{first, last}})
	wantResult(t, "retention", must(VerifyDir(l.dir, VerifyConfig{Anchors: rules}))(t), "", "")
}

func TestHolds(t *testing.T) {
	l := start(t, privateDir(t), func(c *Config) { c.MaxSize = MaxLine })
	first, changed := l.Head()
	record(t, l.Log, 300)
	<-changed
	last, _ := l.Head()
	other, future := last, last
	other.Hash, future.Seq = first.Hash, last.Seq+1
	for h, want := range map[anchor.Head]bool{first: true, last: true, other: false, future: false} {
		if got := must(l.Holds(t.Context(), h))(t); got != want {
			t.Errorf("head %d with hash %s: got %t", h.Seq, h.Hash, got)
		}
	}
	if err := os.Remove(filepath.Join(l.dir, fileName(1))); err != nil {
		t.Fatal(err)
	}
	if must(l.Holds(t.Context(), first))(t) {
		t.Error("a deleted file counts as retention")
	}
}

func TestRootsThatProveNothing(t *testing.T) {
	good, s := signedLog(t)
	n := len(good)
	leaf := must(x509.ParseCertificate(s.chain[0]))(t)
	root := must(leaf.Verify(x509.VerifyOptions{Roots: s.roots}))(t)[0][1]
	key := sha256.Sum256(root.RawSubjectPublicKeyInfo)
	check := func(roots *x509.CertPool, edit func(*anchor.Rules), logs ...anchor.Log) Report {
		rules := rulesOf(logs...)
		edit(rules)
		return verify(t, good, VerifyConfig{Roots: roots, Whole: true, Anchors: rules})
	}
	stolen := func(r *anchor.Rules) { r.Compromised = [][]byte{key[:]} }
	asItIs := func(*anchor.Rules) {}

	r := check(s.roots, stolen, headsOf(t, good, n))
	if wantResult(t, "compromised, and confirmed", r, "", ""); r.Unsigned != 0 {
		t.Errorf("%+v", r)
	}
	r = check(s.roots, stolen, headsOf(t, good, n-2))
	wantResult(t, "compromised after the head", r, "", "tainted in a rotation or marked as compromised")
	if r.Signed > uint64(n-2) || r.Unsigned == 0 {
		t.Errorf("the compromised root vouches beyond the head: %+v", r)
	}
	wantResult(t, "compromised, without a head", check(s.roots, stolen), "cannot be verified", "stored no hash")

	none := x509.NewCertPool()
	wantResult(t, "gone before the first head", check(none, asItIs, headsOf(t, good, n)), "", "root history")
	live := func(r *anchor.Rules) { r.Live = true }
	wantResult(t, "gone, and no head yet", check(none, live, anchor.Log{Member: "m1"}), "", "compromised or unknown")
	for name, r := range map[string]Report{
		"unknown after the first head": check(none, asItIs, headsOf(t, good, 1, n)),
		"not among the user's roots":   check(none, func(r *anchor.Rules) { r.Pinned = true }, headsOf(t, good, n)),
	} {
		if len(r.Faults) == 0 || r.Faults[0].Kind != BadSigning {
			t.Errorf("%s: got %v", name, r.Faults)
		}
	}
}

// A restore under another name may continue the folder of the log.
func TestRenamedMember(t *testing.T) {
	l := start(t, privateDir(t))
	head, _ := l.Head()
	l.stop()
	start(t, l.dir, func(c *Config) { c.Member = "m2" }).stop()
	rules := rulesOf(anchor.Log{Member: "m1", Heads: []anchor.Head{head}}, anchor.Log{Member: "m2"})
	wantResult(t, "renamed", must(VerifyDir(l.dir, VerifyConfig{Anchors: rules}))(t), "", `"m2" continued`)
	rules.Logs[0].Add(anchor.Head{Seq: 3}) // where the other name begins
	if r := must(VerifyDir(l.dir, VerifyConfig{Anchors: rules}))(t); len(r.Faults) != 1 {
		t.Errorf("a new name hides the end of the old log: %v", r.Faults)
	}
}

func TestWhoFindsTheActor(t *testing.T) {
	const web, api, node = "spiffe://a.test/web", "spiffe://a.test/api", "spiffe://a.test/countersign/agent/n"
	agent := Who{Kind: "agent", ID: node}
	for _, c := range []struct {
		e    Event
		want bool
	}{
		{Event{Action: Connect, Who: agent, Subjects: []string{web, api}}, true},
		{Event{Action: Connect, Who: agent, Subjects: []string{api, web}}, false},
		{Event{Action: Connect, Who: agent, Subjects: []string{web}}, false},
		{Event{Action: ReadSecret, Who: agent, Subjects: []string{"pw", web}}, true},
		{Event{Action: RereadSecret, Who: agent, Subjects: []string{"pw", web}}, true},
		{Event{Action: IssueX509, Who: Who{Kind: "guest"}, Subjects: []string{web}}, true},
		{Event{Action: MintX509, Who: Who{Kind: "operator"}, Subjects: []string{web}}, false},
		{Event{Action: "admin.create_entry", Who: Who{Kind: "admin", ID: api}, Subjects: []string{web}}, false},
		{Event{Action: "admin.create_entry", Who: Who{Kind: "admin", ID: web}}, true},
	} {
		line := appendBody(nil, "m1", &c.e, nil)
		for _, f := range []Filter{{Who: web}, {Who: "alias", WhoAlso: []string{web}}} {
			if got := f.Match(&Record{Event: c.e}) && f.prefilter()(line); got != c.want {
				t.Errorf("%q in %+v: got %t", f.Who, c.e, got)
			}
		}
	}
}
