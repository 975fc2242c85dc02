package admin

import (
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

// printRotations prints the status of rotations.
func (a *admin) printRotations(cmd *cobra.Command, res *adminv1.RotationList) error {
	if a.out.JSON() {
		return a.out.Print(cmd.OutOrStdout(), res, nil)
	}
	if len(res.Rotations) == 0 {
		fmt.Fprintln(cmd.OutOrStdout(), "no authority was ever rotated")
	}
	for i, r := range res.Rotations {
		if i > 0 {
			fmt.Fprintln(cmd.OutOrStdout())
		}
		if err := a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return rotationTable(r) }); err != nil {
			return err
		}
	}
	return nil
}

func rotationTable(r *adminv1.Rotation) cli.Table {
	t := cli.Table{Rows: [][]string{
		{"kind", r.Kind}, {"phase", r.Phase + " (" + describePhase(r.Phase) + ")"},
		{"new authority", orDash(r.NewAuthority)}, {"old authority", orDash(r.OldAuthority)},
		{"why", r.Why}, {"started", timeCell(r.StartedAt)}, {"in this phase since", timeCell(r.PhaseAt)},
	}}
	add := func(name, value string) { t.Rows = append(t.Rows, []string{name, value}) }
	if r.DryRun {
		add("dry run", "nothing was changed")
	}
	if r.NotBefore != nil {
		add("signs at the earliest", timeCell(r.NotBefore))
	}
	if r.Deadline != nil {
		add("deadline of this phase", timeCell(r.Deadline))
	}
	if len(r.Ignore) > 0 {
		add("does not wait for", strings.Join(r.Ignore, " "))
	}
	if r.Problem != "" {
		add("problem", r.Problem)
	}
	t.Rows = append(t.Rows, gateRows(r.Gate, r.Deadline)...)
	t.Rows = append(t.Rows, holderRows(r.Holders)...)
	return t
}

func gateRows(g *adminv1.Gate, deadline *timestamppb.Timestamp) [][]string {
	if g == nil {
		return nil
	}
	rows := [][]string{{"ready", fmt.Sprintf("%d of %d", g.Ready, g.Total)}}
	if g.Svids > 0 {
		rows = append(rows, []string{"SVIDs under the old one", strconv.FormatUint(g.Svids, 10)})
	}
	for _, w := range g.Waiting {
		rows = append(rows, []string{"waits for", describeWaiting(w, deadline)})
	}
	if g.More > 0 {
		rows = append(rows, []string{"waits for", fmt.Sprintf("%d more", g.More)})
	}
	return rows
}

// describeWaiting takes the deadline of the rotation's phase, or nil.
func describeWaiting(w *adminv1.Gate_Waiting, deadline *timestamppb.Timestamp) string {
	s, until := w.Name+": "+w.Because, w.Until
	if until == nil {
		return s
	}
	if deadline != nil && deadline.AsTime().Before(until.AsTime()) {
		until = deadline
	}
	return s + " (until " + timeCell(until) + " at the latest)"
}

func describePhase(phase string) string {
	switch phase {
	case "prepare":
		return "the new authority is being created"
	case "activate":
		return "everyone must trust the new authority before it signs"
	case "revoke":
		return "the new authority signs; SVIDs of the old one must expire or be replaced"
	case "done":
		return "the old authority is no longer trusted"
	case "rolledback":
		return "the new one is gone"
	}
	return "?"
}

// rotationProgress displays a rotation. A terminal gets a bar per phase and the names that the rotation waits for.
// Other outputs get a line per change.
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
		if line := rotationLine(r); line != p.last {
			p.last = line
			fmt.Fprintln(p.w, oneLine(line))
		}
		return
	}
	p.erase()
	picture := rotationFrame(r)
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
	fmt.Fprintln(p.w, oneLine(line))
}

// end leaves the last frame on the terminal.
func (p *rotationProgress) end() { p.lines = 0 }

// currentStep says what a rotation is doing. A phase is named after the step that ends it, which has yet to be taken.
func currentStep(phase string) string {
	switch phase {
	case "prepare":
		return "creating the new authority"
	case "activate":
		return "waiting to activate the new authority"
	case "revoke":
		return "waiting to revoke the old authority"
	case "rolledback":
		return "rolled back"
	}
	return phase
}

func rotationLine(r *adminv1.Rotation) string {
	line := r.Kind + " rotation: " + currentStep(r.Phase)
	if g := r.Gate; g != nil {
		line += fmt.Sprintf(", %d of %d ready", g.Ready, g.Total)
		if g.Svids > 0 {
			line += fmt.Sprintf(", %d SVIDs under the old authority", g.Svids)
		}
		for _, w := range g.Waiting[:min(len(g.Waiting), shownNames)] {
			line += "; waits for " + describeWaiting(w, r.Deadline)
		}
		if more := len(g.Waiting) - shownNames + int(g.More); more > 0 {
			line += fmt.Sprintf("; and %d more", more)
		}
	}
	if r.Problem != "" {
		line += "; " + r.Problem
	}
	return line
}

// rotationFrame returns a bar for each phase. The bars of finished phases are full.
func rotationFrame(r *adminv1.Rotation) []string {
	const width = 30
	var out []string
	over := true
	for _, phase := range []string{"prepare", "activate", "revoke"} {
		part, words := 0.0, ""
		switch {
		case r.Phase == phase:
			over = false
			if g := r.Gate; g != nil && g.Total > 0 {
				part, words = float64(g.Ready)/float64(g.Total), fmt.Sprintf("%d of %d ready", g.Ready, g.Total)
				if g.Svids > 0 {
					words += fmt.Sprintf(", %d SVIDs left", g.Svids)
				}
			}
		case over:
			part, words = 1, "done"
		}
		n := int(part * width)
		out = append(out,
			fmt.Sprintf("%-9s [%s%s] %s", phase, strings.Repeat("#", n), strings.Repeat(".", width-n), words))
	}
	if g := r.Gate; g != nil {
		for _, w := range g.Waiting[:min(len(g.Waiting), shownNames)] {
			out = append(out, "  waits for "+describeWaiting(w, r.Deadline))
		}
		if more := len(g.Waiting) - shownNames + int(g.More); more > 0 {
			out = append(out, fmt.Sprintf("  and %d more", more))
		}
	}
	if r.Problem != "" {
		out = append(out, "  "+r.Problem)
	}
	return out
}
