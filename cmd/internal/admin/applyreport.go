package admin

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/manifest"
)

// reportFaults returns an error with a line for each fault. cause decides the exit code.
func (a *admin) reportFaults(cmd *cobra.Command, faults []string, cause error) error {
	sentinel := identity.ErrInvalid
	if errors.Is(cause, identity.ErrDenied) {
		sentinel = identity.ErrDenied
	}
	slices.SortStableFunc(faults, compareFaults)
	if len(faults) >= manifest.MaxFaults {
		faults = append(faults, "too many errors, so any further errors are not shown")
	}
	err := a.printIfJSON(cmd, &adminv1.ApplyResponse{Faults: faults})
	if a.out.Markdown() {
		err = cli.Markdown(cmd.OutOrStdout(), "The files cannot be applied",
			cli.Section{Title: "Errors", Syntax: "text", Lines: messageLines(faults)})
	}
	return errors.Join(err, fmt.Errorf("%w: nothing was changed, because of these errors:\n%s",
		sentinel, strings.Join(faults, "\n")))
}

// compareFaults orders by file and line.
func compareFaults(a, b string) int {
	x, y := strings.SplitN(a, ":", 3), strings.SplitN(b, ":", 3)
	if order := cmp.Compare(x[0], y[0]); order != 0 || len(x) < 3 || len(y) < 3 {
		return order
	}
	return cmp.Or(cmp.Compare(len(x[1]), len(y[1])), cmp.Compare(x[1], y[1]))
}

// reportChanges prints the answer of a diff or an apply. If the changes were refused for their warnings, it has
// them too.
func (a *admin) reportChanges(cmd *cobra.Command, answer *adminv1.ApplyResponse, dry bool, err error) error {
	r := newReport(answer, dry)
	warn(cmd, slices.Concat(r.refusing, r.blocking, r.others)...)
	if len(r.refusing) > 0 && err == nil {
		warn(cmd, "apply will reject these changes, because they open access as a side effect")
	}
	refused := errors.Is(err, identity.ErrPrecondition) && len(answer.GetChanges()) > 0
	var printErr error
	switch {
	case err != nil && !refused:
		return explainUnknownOutcome(err, dry)
	case a.out.Markdown():
		printErr = r.markdown(cmd.OutOrStdout(), refused)
	case refused && !dry: // a list of changes would read as made
	case a.out.JSON():
		printErr = a.printIfJSON(cmd, answer)
	default:
		printErr = r.table(cmd.OutOrStdout())
		if isDryRun(cmd) {
			cli.Linef(cmd.OutOrStdout(), nothingChanged)
		}
	}
	return cmp.Or(err, printErr)
}

// explainUnknownOutcome adds advice to an error after which the changes of an apply may or may not have been made.
func explainUnknownOutcome(err error, dry bool) error {
	unanswered := errors.Is(err, identity.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, context.Canceled)
	if dry || !unanswered {
		return err
	}
	return fmt.Errorf("%w. Either all changes were made or none, so it is safe to run the command again", err)
}

// report is an answer as lines for people.
type report struct {
	*adminv1.ApplyResponse
	dry                                  bool
	nouns                                map[string]string
	refusing, blocking, others, accepted []string // warnings
}

func newReport(answer *adminv1.ApplyResponse, dry bool) *report {
	r := &report{ApplyResponse: answer, dry: dry, nouns: map[string]string{}}
	for _, k := range manifest.Kinds() {
		r.nouns[k.Name] = k.Noun
	}
	r.addWarnings("", answer)
	for _, c := range answer.GetChanges() {
		r.addWarnings(cmp.Or(c.Place, c.Change+" "+c.Name), c)
	}
	return r
}

func (r *report) addWarnings(place string, of warned) {
	for _, w := range warningsOf(of) {
		list := &r.others
		switch {
		case w.Blocks && w.Refuses:
			list = &r.refusing
		case w.Blocks:
			list = &r.blocking
		case w.Accepted:
			list = &r.accepted
		}
		*list = append(*list, warningLine(place, w))
	}
}

func warningLine(place string, w *adminv1.Warning) string {
	line := w.Text
	if place != "" {
		line = place + ": " + line
	}
	if w.Name != "" {
		line += " [" + w.Name + "]"
	}
	return line
}

func (r *report) noun(kind string) string { return cmp.Or(r.nouns[kind], kind) }

func (r *report) summary(planned bool) string {
	counts := map[string]int{}
	for _, c := range r.Changes {
		counts[c.Change]++
	}
	format := "%d created, %d updated, %d deleted, %d unchanged"
	if planned {
		format = "%d to create, %d to update, %d to delete, %d unchanged"
	}
	return fmt.Sprintf(format, counts["create"], counts["update"], counts["delete"], r.Unchanged)
}

func (r *report) heading(c *adminv1.RecordChange) string {
	if c.Place == "" {
		return fmt.Sprintf("%s %s %s", c.Change, r.noun(c.Kind), c.Name)
	}
	return fmt.Sprintf("%s %s %s (%s)", c.Change, r.noun(c.Kind), c.Name, c.Place)
}

// details returns a change's fields after - or +, who gains and who loses, and the role that the caller lacks.
func details(c *adminv1.RecordChange) (lines []string) {
	for _, f := range c.Fields {
		if f.Old != "" && c.Change != "create" {
			lines = append(lines, "- "+f.Field+": "+f.Old)
		}
		if f.New != "" && c.Change != "delete" {
			lines = append(lines, "+ "+f.Field+": "+f.New)
		}
	}
	for _, text := range c.Gains {
		lines = append(lines, "gain: "+text)
	}
	for _, text := range c.Losses {
		lines = append(lines, "loss: "+text)
	}
	if c.GetOnlyLacksRole() {
		lines = append(lines, "this change needs the role "+c.NeedsRole)
	} else if isBarred(c) {
		lines = append(lines, "this change cannot be applied: "+errtext.Reword(c.Refusal))
	}
	return lines
}

// isBarred reports whether a higher role in the caller's scopes would not be enough to apply a change.
func isBarred(c *adminv1.RecordChange) bool { return c.NeedsRole != "" && !c.GetOnlyLacksRole() }

func (r *report) unlisted() (lines []string) {
	for _, u := range r.Unlisted {
		about := "no owner"
		if u.Owner != "" {
			about = "owner " + u.Owner
		}
		if u.Key != u.Name {
			about = u.Key + ", " + about
		}
		lines = append(lines, fmt.Sprintf("%s %s (%s)", r.noun(u.Kind), u.Name, about))
	}
	return lines
}

// table prints a line for each change. A diff also has the details.
func (r *report) table(to io.Writer) error {
	w := bufio.NewWriter(to)
	for _, c := range r.Changes {
		if cli.Linef(w, "%s", r.heading(c)); !r.dry {
			continue
		}
		for _, line := range details(c) {
			parts := []string{line}
			if strings.HasPrefix(line, "this change ") { // other lines have values, which must not pose as our advice
				parts = prose.Lines(line)
			}
			for _, part := range parts {
				cli.Linef(w, "  %s", part)
			}
		}
	}
	for _, line := range r.accepted {
		cli.Messagef(w, "Accepted warning: %s", errtext.Reword(line))
	}
	for _, line := range r.unlisted() {
		cli.Linef(w, "Not in the files: %s", line)
	}
	for _, line := range inUseLines(r.GetInUse()) {
		cli.Linef(w, "%s", line)
	}
	cli.Linef(w, "%s", r.summary(r.dry))
	return w.Flush()
}

func (r *report) markdown(w io.Writer, refused bool) error {
	var changes []string
	marks := map[string]string{"create": "+", "update": "!", "delete": "-"}
	for _, c := range r.Changes {
		changes = append(changes, cmp.Or(marks[c.Change], "!")+" "+r.heading(c))
		for _, line := range details(c) {
			if line[0] == '+' || line[0] == '-' { // the first column decides the colour
				changes = append(changes, line[:1]+"  "+line[1:])
			} else {
				changes = append(changes, "    "+line)
			}
		}
	}
	title := r.summary(r.dry || refused)
	switch {
	case len(r.refusing) > 0:
		title = "Rejected for side effects: " + title
	case refused:
		title = "Rejected by `--strict`: " + title
	}
	return cli.Markdown(w, title,
		cli.Section{Title: "Side effects that stop `apply`", Syntax: "text", Lines: messageLines(r.refusing)},
		cli.Section{Title: "Warnings that stop `--strict`", Syntax: "text", Lines: messageLines(r.blocking)},
		cli.Section{Title: "What is in use", Syntax: "text", Lines: inUseLines(r.GetInUse())},
		cli.Section{Title: "Changes", Syntax: "diff", Lines: changes},
		cli.Section{Title: "Warnings that the files accept", Syntax: "text", Lines: messageLines(r.accepted)},
		cli.Section{Title: "Other warnings", Syntax: "text", Lines: messageLines(r.others)},
		cli.Section{Title: "Records that are not in the files", Syntax: "text", Lines: r.unlisted()})
}

// messageLines gives each suggested command its own line.
func messageLines(messages []string) (lines []string) {
	for _, message := range messages {
		lines = append(lines, prose.Lines(errtext.Reword(message))...)
	}
	return lines
}
