package admin

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// printRotations prints the status of rotations.
func (a *admin) printRotations(cmd *cobra.Command, res *adminv1.RotationList) error {
	if a.out.JSON() {
		return a.out.Print(cmd.OutOrStdout(), res, nil)
	}
	a.markDryRun(cmd)
	if len(res.Rotations) == 0 {
		fmt.Fprintln(cmd.OutOrStdout(), "No authority has been rotated yet")
	}
	for i, r := range res.Rotations {
		if i > 0 {
			fmt.Fprintln(cmd.OutOrStdout())
		}
		table := func() cli.Table { return rotationTable(r, time.Now()) }
		if err := a.out.Print(cmd.OutOrStdout(), res, table); err != nil {
			return err
		}
	}
	if res.Held == nil {
		return nil
	}

	fmt.Fprintln(cmd.OutOrStdout())
	return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
		return cli.Table{Rows: slices.Concat([][]string{{"Prepared authority:", res.Held.Id}},
			gateRows(res.Held.Gate, nil, time.Now()),
			adviceRows("Note:", "To see what you can do, run: `countersign check`"))}
	})
}

func rotationTable(r *adminv1.Rotation, now time.Time) (t cli.Table) {
	add := func(name, value string) { t.Rows = append(t.Rows, []string{name + ":", value}) }
	add("Kind", r.Kind)
	if r.Algorithm != "" {
		add("New algorithm", r.Algorithm)
	}
	if r.DryRun { // the phase and the times would be those of a rotation that does not exist
		t.Rows = slices.Concat(t.Rows, previewRows(r), refusedRows(r), holderRows(r.Holders))
		return t
	}

	add("Phase", r.Phase)
	add(currentStep(r))
	add("Since", timeCell(r.PhaseAt)+" ("+prose.Ago(r.PhaseAt.AsTime(), now)+")")
	t.Rows = slices.Concat(t.Rows, limitRows(r, now), gateRows(r.Gate, r.Deadline, now))
	if r.Problem != "" {
		t.Rows = append(t.Rows, adviceRows("Problem:", r.Problem)...)
	} else if waitsWithoutReason(r, now) {
		t.Rows = append(t.Rows, adviceRows("Note:",
			"If this lasts, the step may be failing on the leader. To see why, run: `countersign check`")...)
	}
	fresh, old := "New", "Old"
	if goesBack(r) {
		fresh, old = "Original", "Rejected"
	}
	if r.Phase == string(identity.RotationRevoke) && r.Gate != nil {
		add("Signing with", "the "+strings.ToLower(fresh)+" authority")
	}
	if len(r.Ignore) > 0 {
		add("Not waiting for", strings.Join(r.Ignore, " "))
	}
	add(fresh+" authority", orDash(r.NewAuthority))
	add(old+" authority", orDash(r.OldAuthority))
	add("Started at", timeCell(r.StartedAt))
	if who, manual := strings.CutPrefix(describeReason(r.Why), startedBy); manual {
		add("Started by", who)
	} else {
		t.Rows = append(t.Rows, adviceRows("Reason:", describeReason(r.Why))...)
	}
	t.Rows = append(t.Rows, holderRows(r.Holders)...)
	return t
}

// goesBack reports whether a rotation was rolled back after its activation, which swaps its two authorities.
func goesBack(r *adminv1.Rotation) bool {
	return r.GetRollback() && r.Phase != string(identity.RotationRolledBack)
}

// previewRows says what the change of a dry run would do.
func previewRows(r *adminv1.Rotation) (rows [][]string) {
	rows = [][]string{{"Would sign:", cmp.Or(r.NewAuthority, "a new authority")}, {"Would be revoked:", r.OldAuthority}}
	if r.Phase == string(identity.RotationRolledBack) {
		rows = [][]string{{"Would sign:", r.OldAuthority}, {"Would be discarded:", orDash(r.NewAuthority)}}
	}
	if len(r.Ignore) > 0 {
		rows = append(rows, []string{"Would not wait for:", strings.Join(r.Ignore, " ")})
	}
	if r.Taint && !strings.HasPrefix(describeReason(r.Why), startedBy) { // an emergency's may have a further step
		rows = append(rows, adviceRows("Reason:", describeReason(r.Why))...)
	}
	return rows
}

// refusedRows names those for whom a dry run's change of the algorithm would be refused.
func refusedRows(r *adminv1.Rotation) [][]string {
	if r.Refusal == "" {
		return nil
	}
	return gateRows(r.Gate, nil, time.Now())
}

// waitsWithoutReason reports whether a step takes long although it waits for nothing. Only the leader knows the error
// of a failing step, so the status from any other member lacks it.
func waitsWithoutReason(r *adminv1.Rotation, now time.Time) bool {
	ended := r.Phase == string(identity.RotationDone) || r.Phase == string(identity.RotationRolledBack)
	scheduled := r.NotBefore.AsTime().After(now)
	return !ended && !scheduled && len(r.Gate.GetWaiting()) == 0 && now.Sub(r.PhaseAt.AsTime()) > time.Minute
}

const startedBy = "started by "

// storedReasons rewords the reasons for a rotation, which are fixed because the state and the audit log store them.
var storedReasons = []struct{ pattern, words string }{
	{`^by `, startedBy},
	{`\b(by|says) uid 0(;| \(|$)`, "$1 root$2"},
	{` is compromised, says `, " was reported as compromised by "},
	{`^half of the life of (authority \S+) is over`, "scheduled, because $1 has reached half of its lifetime"},
	{`^the authority above it, (\S+), ends`, "upstream authority $1 is being replaced"},
	{`^the authority above it, (\S+), is tainted`, "upstream authority $1 is tainted"},
	{`^(authority \S+) ended at `, "$1 expired at "},
	{`stays until its end$`, "stays trusted until it expires"},
}

func describeReason(why string) string {
	for _, r := range storedReasons {
		why = regexp.MustCompile(r.pattern).ReplaceAllString(why, r.words)
	}
	return why
}

// printReason prints why an emergency rotation runs, which may include a further step for the admin.
func printReason(w io.Writer, r *adminv1.Rotation) {
	cli.Messagef(w, "Reason: %s", oneLine(describeReason(r.Why)))
}

// limitRows says how early and how late the current step may end.
func limitRows(r *adminv1.Rotation, now time.Time) (rows [][]string) {
	if r.Phase == string(identity.RotationActivate) && r.NotBefore != nil {
		rows = append(rows, []string{"Earliest activation:", describeLimit(r.NotBefore, now)})
	}
	if r.Deadline != nil {
		rows = append(rows, []string{"Deadline:", describeLimit(r.Deadline, now)})
	}
	return rows
}

// describeLimit says "within", which stays true while a watch shows the same lines.
func describeLimit(t *timestamppb.Timestamp, now time.Time) string {
	if left := t.AsTime().Sub(now); left > 0 {
		return timeCell(t) + " (within " + prose.Duration(max(left, time.Second)) + ")"
	}
	return timeCell(t) + " (passed)"
}

// gateRows takes the deadline of the rotation's phase, or nil.
func gateRows(g *adminv1.Gate, deadline *timestamppb.Timestamp, now time.Time) [][]string {
	if g == nil {
		return nil
	}
	met := []string{"Conditions met:", fmt.Sprintf("%d of %d", g.Ready, g.Total)}
	return append([][]string{met}, waitRows(g, deadline, now)...)
}

// waitRows is all that a watch shows of a gate, because the number of conditions shrinks as the waits end.
func waitRows(g *adminv1.Gate, deadline *timestamppb.Timestamp, now time.Time) (rows [][]string) {
	if g.GetSvids() > 0 {
		rows = append(rows, []string{"Old SVIDs left:", fmt.Sprint(g.Svids)})
	}
	for _, w := range g.GetWaiting() {
		switch {
		case w.AgentName != "":
			rows = append(rows, []string{"Waiting for:", "agent " + w.AgentName + ": " + w.Because})
		case slices.Contains(otherWaits, w.Name): // the name is only what --ignore takes
			rows = append(rows, []string{"Waiting because:", w.Because + " (" + w.Name + ")"})
		default:
			rows = append(rows, []string{"Waiting for:", w.Name + ": " + w.Because})
		}
		if w.Until != nil && (deadline == nil || w.Until.AsTime().Before(deadline.AsTime())) {
			rows = append(rows, []string{"  Wait ends by:", describeLimit(w.Until, now)})
		}
	}
	if g.GetMore() > 0 {
		rows = append(rows, []string{"Waiting for:", fmt.Sprintf("%d more", g.More)})
	}
	return rows
}

// rotationProgress displays a rotation. A terminal gets a bar per phase and the names that the rotation waits for.
// Other outputs get a few lines per change.
type rotationProgress struct {
	w     io.Writer
	bar   bool
	lines int // height of the last frame
	last  string
}

func newRotationProgress(w io.Writer) *rotationProgress {
	return &rotationProgress{w: w, bar: isTerminal(w)}
}

// shownNames limits the names in a frame.
const shownNames = 5

func (p *rotationProgress) show(r *adminv1.Rotation) {
	if !p.bar {
		// The comparison uses a fixed time, because the passing of time alone is no news.
		if state := strings.Join(rotationLines(r, time.Time{}), "\n"); state != p.last {
			p.last = state
			fmt.Fprintln(p.w, strings.Join(rotationLines(r, time.Now()), "\n"))
		}
		return
	}
	p.erase()
	picture := rotationFrame(r, time.Now())
	for _, line := range picture {
		fmt.Fprintln(p.w, oneLine(line))
	}
	p.lines = len(picture)
}

// erase removes the last frame from the terminal.
func (p *rotationProgress) erase() {
	if p.lines > 0 {
		fmt.Fprintf(p.w, "\x1b[%dA\x1b[J", p.lines)
		p.lines = 0
	}
}

func (p *rotationProgress) note(line string) {
	p.erase()
	cli.Messagef(p.w, "%s", line)
}

// end leaves the last frame on the terminal.
func (p *rotationProgress) end() { p.lines = 0 }

// currentStep says what a rotation is doing. A phase is named after the step that ends it, which has yet to be taken.
func currentStep(r *adminv1.Rotation) (step, doing string) {
	switch identity.RotationPhase(r.Phase) {
	case identity.RotationPrepare:
		return "Step 1 of 3", "creating the new authority"
	case identity.RotationActivate:
		if r.NotBefore != nil && r.Gate.GetOpen() {
			return "Step 2 of 3", "waiting for the scheduled time to activate the new authority"
		}
		return "Step 2 of 3", "waiting until everyone trusts the new authority"
	case identity.RotationRevoke:
		if r.Rollback {
			return "Rolling back", "waiting for SVIDs from the rejected authority to be replaced or expire"
		}
		return "Step 3 of 3", "waiting for SVIDs from the old authority to be replaced or expire"
	case identity.RotationDone:
		if r.Rollback {
			return "Rolled back", "the rejected authority is no longer trusted"
		}
		return "Done", "the old authority is no longer trusted"
	case identity.RotationRolledBack:
		if r.NewAuthority == "" { // it had none yet, or has left its authority to an operator
			return "Rolled back", "the rotation ended without changing an authority"
		}
		return "Rolled back", "the new authority was discarded"
	}
	return "Step", r.Phase
}

// rotationLines describes the current step for a watch. The lines fit a terminal, and do not grow with the fleet.
func rotationLines(r *adminv1.Rotation, now time.Time) []string {
	g := proto.CloneOf(r.Gate)
	if hidden := len(g.GetWaiting()) - shownNames; hidden > 0 {
		g.Waiting, g.More = g.Waiting[:shownNames], g.More+uint32(hidden)
	}
	step, doing := currentStep(r)
	lines := []string{step + ": " + oneLine(doing)}
	for _, row := range append(limitRows(r, now), waitRows(g, r.Deadline, now)...) {
		label := strings.TrimLeft(row[0], " ") // a long name may have to move to the next line
		indent := "  " + strings.TrimSuffix(row[0], label)
		lines = append(lines, wrap(indent, "    ", label+" "+oneLine(row[1]))...)
	}
	if r.Problem != "" {
		lines = append(lines, sentenceLines("  Problem: ", "    ", r.Problem)...)
	}
	return lines
}

// rotationFrame returns a bar for each phase. The bars of finished phases are full.
func rotationFrame(r *adminv1.Rotation, now time.Time) []string {
	const width = 30
	var out []string
	over := true
	for _, phase := range []string{"prepare", "activate", "revoke"} {
		part, words := 0.0, ""
		switch {
		case r.Phase == phase:
			over = false
			if g := r.Gate; g != nil && g.Total > 0 {
				part = float64(g.Ready) / float64(g.Total)
			}
		case over:
			part, words = 1, "done"
		}
		n := int(part * width)
		out = append(out,
			fmt.Sprintf("%-9s [%s%s] %s", phase, strings.Repeat("#", n), strings.Repeat(".", width-n), words))
	}
	return append(out, rotationLines(r, now)...)
}
