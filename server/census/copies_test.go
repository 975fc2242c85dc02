package census

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/usage"
)

func TestClonesCountSeparately(t *testing.T) {
	process := func(instance string, sequence uint64) usage.Party {
		return usage.Party{
			ID: "a", Connected: true, Instance: instance, Hostname: "vm-" + instance, Sequence: sequence, SVIDs: 1,
		}
	}
	for name, c := range map[string]struct {
		parties  []usage.Party
		sequence uint64
		svids    uint32
		named    string
	}{
		"it has moved":    {[]usage.Party{process("x", 4), process("x", 5)}, 5, 1, ""},
		"it has left one": {[]usage.Party{{ID: "a"}, process("x", 5)}, 5, 1, ""},
		"an older member": {[]usage.Party{process("", 4), process("x", 5)}, 5, 1, ""},
		"clones": {
			[]usage.Party{process("x", 3), process("y", 4), {ID: "a"}, process("x", 5), process("z", 5)}, 4, 3, "vm-y",
		},
	} {
		census := Result{Parties: map[string]usage.Party{}}
		for _, p := range c.parties {
			census.Reports = append(census.Reports, Report{Parties: []usage.Party{p}})
		}
		census.combine()
		if p := census.Parties["a"]; p.Sequence != c.sequence || p.SVIDs != c.svids {
			t.Errorf("%s: %+v", name, p)
		}
		var x checkup.Report
		examineCopies(&x, Result{}, census) // seen only once
		examineCopies(&x, census, census)
		if len(x.Findings) != min(len(c.named), 1) || !strings.Contains(fmt.Sprint(x.Findings), c.named) {
			t.Errorf("%s: the findings are %v", name, x.Findings)
		}
	}
}

type withBarrier struct {
	Cluster
	barrier func() error
}

func (c withBarrier) ReadBarrier(context.Context) error { return c.barrier() }

func TestFollowRollback(t *testing.T) {
	const jump = identity.RecoveredBy
	for name, c := range map[string]struct {
		revisions, bundles uint64 // how far the agent is ahead
		barrier            error
		raised             bool
	}{
		"the agent is not ahead":     {},
		"a lost revision":            {revisions: 1, raised: true},
		"a lost bundle":              {bundles: 1, raised: true},
		"a lost recovery":            {revisions: 1, bundles: 3 * jump, raised: true},
		"only this member is behind": {revisions: 1, barrier: errors.New("no leader")},
	} {
		r := newRotor(t, func(*Config) {})
		r.State.ForceLevel(featurelevel.RaiseSequence)
		r.srv.cfg.Cluster = withBarrier{r.srv.cfg.Cluster, func() error { return c.barrier }}
		before := r.State.Bundle().Sequence
		r.srv.FollowRollback(t.Context(), "a", r.State.Revision()+c.revisions, before+c.bundles)
		after := r.State.Bundle().Sequence
		var x checkup.Report
		r.srv.examineRollback(&x)
		if identity.Recovered(before+c.bundles, after) != c.raised || (len(x.Findings) == 1) != c.raised {
			t.Errorf("%s: the sequence went from %d to %d, and the findings are %v", name, before, after, x.Findings)
		}
	}
}

func TestAgentThatLiesAboutARollback(t *testing.T) {
	r := newRotor(t, func(*Config) {})
	r.State.ForceLevel(featurelevel.RaiseSequence)
	for range 3 {
		r.srv.FollowRollback(t.Context(), "a", math.MaxUint64, math.MaxUint64)
	}
	want := revocation.SequenceAt(r.Now) + maxLead + identity.RecoveredBy
	if got := r.State.Bundle().Sequence; got != want {
		t.Errorf("the sequence is %d, want %d", got, want)
	}
}

func TestRollbackRaisesTheMarks(t *testing.T) {
	r := newRotor(t, func(*Config) {})
	r.State.ForceLevel(featurelevel.Revocations)
	for _, ahead := range []uint64{0, 1000} {
		seen := r.State.Revision() + ahead
		r.srv.FollowRollback(t.Context(), "a", seen, 0)
		if floor := r.State.Revocations().Floor(); (uint64(floor) > seen) != (ahead > 0) {
			t.Errorf("an agent is %d ahead, and the floor is %d", ahead, floor)
		}
	}
}

// A restart raises the sequence before any agent connects. That must not hide a rollback, which is reported once.
func TestRollbackAfterARestart(t *testing.T) {
	r := newRotor(t, func(*Config) {})
	r.State.ForceLevel(featurelevel.Revocations)
	r.srv.cfg.Cluster = withBarrier{r.srv.cfg.Cluster, func() error { return nil }}
	reported := func(ahead, sequence uint64) bool {
		r.srv.rollback.last.Store(nil) // as at another member
		r.srv.FollowRollback(t.Context(), "a", r.State.Revision()+ahead, sequence)
		return r.srv.rollback.last.Load() != nil
	}
	for round := range 2 {
		seen := r.State.Bundle().Sequence
		r.Now = r.Now.Add(time.Minute)
		r.State.Must(r.State.RaiseSequence(t.Context(), revocation.SequenceAt(r.Now)))
		restart, first, second := reported(0, seen), reported(9, seen), reported(9, seen)
		if restart || !first || second {
			t.Errorf("round %d: reported after a restart: %t, for the first agent: %t, for the second: %t",
				round, restart, first, second)
		}
	}
}
