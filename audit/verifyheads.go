package audit

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/internal/text/prose"
)

// This file compares a log with the heads that the cluster has recorded.

// comparison is the part of a Verifier that knows the heads.
type comparison struct {
	heads   map[memberSeq][]headOf
	matched map[headOf]bool   // for each head whose number was seen: whether a record with that number had its hash
	lastOf  map[string]uint64 // the highest record under each name
	members []string          // the names under which the log was written

	// These checkpoints have a correct signature that proves nothing by itself, and wait for a head to confirm them.
	compromised []uint64 // their chains have a compromised key
	rootless    []Fault  // their root is unknown
	excused     int      // rootless checkpoints that a head has confirmed
}

type memberSeq struct {
	member string
	seq    uint64
}

type headOf struct {
	log   *anchor.Log
	index int
}

func newComparison(a *anchor.Rules) *comparison {
	c := &comparison{heads: map[memberSeq][]headOf{}, matched: map[headOf]bool{}, lastOf: map[string]uint64{}}
	if a == nil {
		return c
	}
	for i := range a.Logs {
		for n, h := range a.Logs[i].Heads {
			key := memberSeq{a.Logs[i].Member, h.Seq}
			c.heads[key] = append(c.heads[key], headOf{&a.Logs[i], n})
		}
	}
	return c
}

// distrusted reports whether each of a checkpoint's verified chains has a compromised key.
func (v *Verifier) distrusted(chains [][]*x509.Certificate) bool {
	return v.c.Anchors != nil && !slices.ContainsFunc(chains, func(chain []*x509.Certificate) bool {
		return !slices.ContainsFunc(chain, v.c.Anchors.Distrusts)
	})
}

// compareRecord takes each record that continues the chain.
func (v *Verifier) compareRecord(r *Record, hash [sha256.Size]byte) {
	if r.Member == v.r.Member {
		v.lastOf[r.Member] = max(v.lastOf[r.Member], r.Seq)
	}
	for _, h := range v.heads[memberSeq{r.Member, r.Seq}] {
		head := h.log.Heads[h.index]
		same := head.Hash == hex.EncodeToString(hash[:])
		if v.matched[h] = v.matched[h] || same; !same {
			continue
		}
		v.r.Confirmed, v.r.ConfirmedAt = head.Seq, head.Time
		for _, seq := range v.compromised {
			v.acceptCheckpoint(seq)
		}
		v.compromised = nil
		// The cluster has kept every root since a log's first head. Earlier ones may have been dropped by a release
		// that kept none, or be missing from the backup that it was restored from.
		if h.index == 0 {
			v.excused, v.rootless = v.excused+len(v.rootless), nil
		}
	}
}

// restartComparison is called where a new chain begins, whose heads confirm nothing before it.
func (v *Verifier) restartComparison() {
	for _, f := range v.rootless {
		v.fault(f)
	}
	v.compromised, v.rootless, v.r.Signed = nil, nil, 0
}

// compareLogs adds the result of the comparison to a report.
func (v *Verifier) compareLogs(r *Report) {
	a := v.c.Anchors
	if a == nil {
		return
	}
	members := v.members
	if a.Live && !slices.Contains(members, a.Member) {
		members = append(slices.Clone(members), a.Member)
	}
	if len(members) == 0 && v.c.Whole {
		r.addFault(Fault{Seq: 1, Kind: Dropped, Detail: "the directory contains no audit records"})
	}
	headless := false // the last member has yet to record its first head
	for _, member := range members {
		var logs []*anchor.Log
		for i := range a.Logs {
			if a.Logs[i].Member == member {
				logs = append(logs, &a.Logs[i])
			}
		}
		if headless = len(logs) > 0 && len(logs[len(logs)-1].Heads) == 0; len(logs) == 0 {
			r.note("the cluster has stored no hash of the audit log of a member named %q", member)
			continue
		}
		v.compareMember(r, logs)
	}
	unconfirmed := len(v.compromised)
	if headless {
		unconfirmed += len(v.rootless)
	} else {
		for _, f := range v.rootless {
			r.addFault(f)
		}
	}
	if v.excused > 0 {
		r.note("%s signed under a root that is older than the cluster's root history, but confirmed by a later hash "+
			"that the cluster stored", prose.Count(v.excused, "checkpoint is", "checkpoints are"))
	}
	if unconfirmed == 0 {
		return
	}
	root := "a tainted, compromised or unknown root"
	if unconfirmed == len(v.compromised) {
		root = "a CA that was tainted in a rotation or marked as compromised"
	}
	why := "signed under " + root + ", and not confirmed by a hash that the cluster stored"
	if r.Checkpoints == 0 && r.Confirmed == 0 && !a.Live {
		r.addFault(Fault{
			Seq: r.First, To: r.Last, Kind: BadSigning,
			Detail: "these records cannot be verified, because all checkpoints are " + why,
		})
		return
	}
	if a.Live && len(v.compromised) > 0 {
		why += `. This is expected just after a rotation with --taint (the default in "countersign dev"). ` +
			"Verify again after the cluster has stored its next hash. If the CA's key was stolen, such checkpoints " +
			"may be forged"
	}
	r.note("ignored %s %s", prose.Count(unconfirmed, "checkpoint that is", "checkpoints that are"), why)
}

// compareMember takes the logs of one name, oldest first.
func (v *Verifier) compareMember(r *Report, logs []*anchor.Log) {
	chosen := v.chooseLog(logs)
	if chosen < len(logs)-1 && len(logs[chosen+1].Heads) > 0 {
		r.note("this is not the current log of member %s, which has had a new log since %s",
			logs[chosen].Member, logs[chosen+1].Heads[0].Time.UTC().Format(time.RFC3339))
	}
	v.compareHeads(r, logs[chosen])
	for _, l := range logs[:chosen] {
		if l.Alarms() {
			r.addFault(Fault{
				Seq: l.Last().Seq, Kind: Dropped,
				Detail: l.DescribeLoss() + ". Once you know the cause, run: `" + l.AcknowledgeCommand() + " --reason " +
					"TEXT`",
			})
		} else if l.Loss != nil {
			r.note("%s. Acknowledged by %s: %q", l.DescribeLoss(), l.Loss.AcknowledgedBy, l.Loss.Reason)
		}
	}
}

// chooseLog returns which of a name's logs the lines are. Files may be those of a member's predecessor.
func (v *Verifier) chooseLog(logs []*anchor.Log) int {
	if a := v.c.Anchors; a.Live && logs[0].Member == a.Member {
		return len(logs) - 1
	}
	for i, l := range slices.Backward(logs) {
		for n := range l.Heads {
			if v.matched[headOf{l, n}] {
				return i
			}
		}
	}
	// No head matches, so only times can tell. Whoever alters a log chooses them, so they never excuse a whole log from
	// the newest heads, unless it begins after those.
	for i := len(logs) - 1; i > 0; i-- {
		before := v.lastHeadTime(logs[i-1])
		if len(logs[i].Heads) == 0 && v.r.Begins.After(before) ||
			len(logs[i].Heads) > 0 && (v.c.Whole || v.r.Ends.After(before)) {
			return i
		}
	}
	return 0
}

// lastHeadTime ignores the heads that are dated after the export, by a clock that was ahead.
func (v *Verifier) lastHeadTime(l *anchor.Log) time.Time {
	exported := v.c.Anchors.Time
	for _, h := range slices.Backward(l.Heads) {
		if exported.IsZero() || !h.Time.After(exported.Add(clockTolerance)) {
			return h.Time
		}
	}
	return time.Time{}
}

// clockTolerance is how far the clocks of members may differ without being called wrong.
const clockTolerance = 5 * time.Minute

// compareHeads reports the first head that the lines contradict.
func (v *Verifier) compareHeads(r *Report, l *anchor.Log) {
	from := r.First
	for n, h := range l.Heads {
		if same, seen := v.matched[headOf{l, n}]; same {
			from = h.Seq + 1
		} else if seen {
			r.addFault(Fault{
				Seq: from, To: h.Seq, Kind: Altered,
				Detail: fmt.Sprintf("the cluster stored a different hash of record %d at %s, so the log was "+
					"rewritten or continued from an older copy", h.Seq, h.Time.UTC().Format(time.RFC3339)),
			})
			return
		}
	}
	last, end := l.Last(), v.lastOf[l.Member]
	reached := fmt.Sprintf("the cluster recorded at %s that the log had reached record %d",
		last.Time.UTC().Format(time.RFC3339), last.Seq)
	switch {
	case last.Seq <= end:
	case v.c.Whole:
		r.addFault(Fault{
			Seq: end + 1, To: last.Seq, Kind: Dropped,
			Detail: reached + ", so the log was truncated or replaced with an older copy",
		})
	default:
		r.note("this copy lacks the newest records: %s", reached)
	}
}

func (r *Report) note(format string, args ...any) {
	r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
}

// addFault returns the fault's index, or -1 if it is only counted.
func (r *Report) addFault(f Fault) int {
	if len(r.Faults) >= maxFaults {
		r.More++
		return -1
	}
	r.Faults = append(r.Faults, f)
	return len(r.Faults) - 1
}
