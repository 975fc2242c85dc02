package admin

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func waitingGate(n int) *adminv1.Gate {
	g := &adminv1.Gate{Ready: 3, Total: uint32(3 + n), Open: n == 0}
	for i := range n {
		g.Waiting = append(g.Waiting, &adminv1.Gate_Waiting{Name: fmt.Sprint("node-", i), Because: "it is away"})
	}
	return g
}

// TestRotationLine checks that a rotation's status line does not grow with the fleet.
func TestRotationLine(t *testing.T) {
	until := timestamppb.New(time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC))
	many := waitingGate(7)
	many.More = 20000
	for _, c := range []struct {
		r    *adminv1.Rotation
		want string
	}{
		{&adminv1.Rotation{Kind: "x509", Phase: "prepare"}, "x509 rotation: creating the new authority"},
		{&adminv1.Rotation{Kind: "x509", Phase: "rolledback"}, "x509 rotation: rolled back"},
		{
			&adminv1.Rotation{Kind: "x509", Phase: "prepare", Problem: "no leader"},
			"x509 rotation: creating the new authority; no leader",
		},
		{
			&adminv1.Rotation{Kind: "jwt", Phase: "activate", Gate: waitingGate(0)},
			"jwt rotation: waiting to activate the new authority, 3 of 3 ready",
		},
		{
			&adminv1.Rotation{Kind: "jwt", Phase: "activate", Gate: waitingGate(1)},
			"jwt rotation: waiting to activate the new authority, 3 of 4 ready; waits for node-0: it is away",
		},
		{&adminv1.Rotation{
			Kind: "x509", Phase: "revoke",
			Gate: &adminv1.Gate{
				Ready: 1, Total: 2, Svids: 17,
				Waiting: []*adminv1.Gate_Waiting{{Name: "m2", Because: "it lasts", Until: until}},
			},
		},
			"x509 rotation: waiting to revoke the old authority, 1 of 2 ready, " +
				"17 SVIDs under the old authority; waits for m2: it lasts (until " +
				timeCell(until) + " at the latest)"},
		{&adminv1.Rotation{Kind: "x509", Phase: "activate", Gate: many},
			"x509 rotation: waiting to activate the new authority, 3 of 10 ready; " +
				"waits for node-0: it is away; waits for node-1: it is away; waits for node-2: " +
				"it is away; waits for node-3: it is away; waits for node-4: it is away; and 20002 more"},
	} {
		if got := rotationLine(c.r); got != c.want {
			t.Errorf("%q\nwant %q", got, c.want)
		}
	}
}

func TestRotationPicture(t *testing.T) {
	full, none := strings.Repeat("#", 30), strings.Repeat(".", 30)
	half := strings.Repeat("#", 15) + strings.Repeat(".", 15)
	more := waitingGate(6)
	for _, c := range []struct {
		r    *adminv1.Rotation
		want []string
	}{
		{
			&adminv1.Rotation{Phase: "prepare"},
			[]string{"prepare   [" + none + "] ", "activate  [" + none + "] ", "revoke    [" + none + "] "},
		},
		{&adminv1.Rotation{Phase: "activate", Gate: waitingGate(3), Problem: "no leader"}, []string{
			"prepare   [" + full + "] done", "activate  [" + half + "] 3 of 6 ready", "revoke    [" + none + "] ",
			"  waits for node-0: it is away", "  waits for node-1: it is away", "  waits for node-2: it is away",
			"  no leader"}},
		{
			&adminv1.Rotation{Phase: "revoke", Gate: &adminv1.Gate{Ready: 0, Total: 0, Svids: 4}},
			[]string{"prepare   [" + full + "] done", "activate  [" + full + "] done", "revoke    [" + none + "] "},
		},
		{
			&adminv1.Rotation{Phase: "done"},
			[]string{"prepare   [" + full + "] done", "activate  [" + full + "] done", "revoke    [" + full + "] done"},
		},
		{
			&adminv1.Rotation{Phase: "activate", Gate: more},
			[]string{
				"prepare   [" + full + "] done",
				"activate  [" + strings.Repeat("#", 10) + strings.Repeat(".", 20) + "] 3 of 9 ready",
				"revoke    [" + none + "] ",
				"  waits for node-0: it is away", "  waits for node-1: it is away", "  waits for node-2: it is away",
				"  waits for node-3: it is away", "  waits for node-4: it is away", "  and 1 more",
			},
		},
	} {
		if got := rotationFrame(c.r); strings.Join(got, "\n") != strings.Join(c.want, "\n") {
			t.Errorf("%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(c.want, "\n"))
		}
	}
}

// TestRotationProgress checks that output other than a terminal gets exactly one line per change.
func TestRotationProgress(t *testing.T) {
	var out bytes.Buffer
	p := newRotationProgress(&out)
	r := &adminv1.Rotation{Kind: "x509", Phase: "activate", Gate: waitingGate(1)}
	for range 3 {
		p.show(r)
	}
	p.note("asking again")
	p.show(&adminv1.Rotation{Kind: "x509", Phase: "done"})
	p.end()
	if got, want := out.String(),
		"x509 rotation: waiting to activate the new authority, 3 of 4 ready; waits for node-0: it is away\n"+
			"asking again\nx509 rotation: done\n"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
	// On a terminal, the previous frame is erased first.
	out.Reset()
	p = &rotationProgress{w: &out, bar: true}
	p.show(r)
	p.show(r)
	if got := out.String(); strings.Count(got, "\x1b[4A\x1b[J") != 1 || strings.Count(got, "node-0") != 2 {
		t.Errorf("%q", got)
	}
}

func TestRotationTable(t *testing.T) {
	at := timestamppb.New(time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC))
	r := &adminv1.Rotation{
		Kind: "x509", Phase: "activate", NewAuthority: "bb", OldAuthority: "aa", Why: "by uid 0", StartedAt: at,
		PhaseAt: at, NotBefore: at, Deadline: at,
		Ignore: []string{"m2", "m3"}, Problem: "no leader", DryRun: true, Gate: waitingGate(1),
	}
	r.Gate.Svids, r.Gate.More = 9, 2
	var rows []string
	for _, row := range rotationTable(r).Rows {
		rows = append(rows, strings.Join(row, "="))
	}
	got := strings.Join(rows, "\n")
	for _, want := range []string{
		"phase=activate (everyone must trust the new authority before it signs)",
		"new authority=bb", "old authority=aa",
		"dry run=nothing was changed", "signs at the earliest=", "deadline of this phase=",
		"does not wait for=m2 m3", "problem=no leader", "ready=3 of 4", "SVIDs under the old one=9",
		"waits for=node-0: it is away", "waits for=2 more",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("no %q in\n%s", want, got)
		}
	}
	bare := fmt.Sprint(rotationTable(&adminv1.Rotation{Kind: "jwt", Phase: "prepare"}).Rows)
	for _, not := range []string{"dry run", "signs at", "goes on", "does not wait", "problem", "ready"} {
		if strings.Contains(bare, not) {
			t.Errorf("%q in %s", not, bare)
		}
	}
	for _, phase := range []identity.RotationPhase{
		identity.RotationPrepare, identity.RotationActivate, identity.RotationRevoke, identity.RotationDone,
		identity.RotationRolledBack,
	} {
		if describePhase(string(phase)) == "?" {
			t.Errorf("no words for the phase %s", phase)
		}
	}
}

func TestPassedDeadline(t *testing.T) {
	now := time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)
	past, future := timestamppb.New(now.Add(-time.Second)), timestamppb.New(now.Add(time.Second))
	for _, c := range []struct {
		r    *adminv1.Rotation
		want string
	}{
		{&adminv1.Rotation{Phase: "revoke", Deadline: past}, "the old authority is revoked now"},
		{&adminv1.Rotation{Phase: "activate", Deadline: past}, "the new authority begins to sign now"},
		{&adminv1.Rotation{Phase: "revoke", Deadline: future}, ""},
		{&adminv1.Rotation{Phase: "revoke"}, ""},
	} {
		got := strings.Join(passedDeadline(c.r, now), "")
		if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%v: got %q, want %q", c.r, got, c.want)
		}
	}
}
