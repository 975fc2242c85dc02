package effects

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/txn"
)

// A report travels in a trailer, so each of its three lists has at most maxSentences of maxSentenceBytes.
const (
	maxSentences     = 20
	maxSentenceBytes = 1000
)

// Kind classifies a warning.
type Kind uint8

// The kinds of warnings.
const (
	Widens   Kind = iota + 1 // an update or a deletion gives access
	LocksOut                 // it takes away more than it names, or something that is hard to get back
	NoEffect                 // it cannot do what it is written for
	Caution                  // it may well be meant, or may take effect later
)

// Warning is something that the author of a change probably did not intend.
type Warning struct {
	Kind Kind
	Name warning.Name
	Text string
	// Inherited says that the change does not cause it: the record had it before, or it describes another record.
	Inherited bool
	Accepted  bool
	// Refuses says that it is about access that the change gives as a side effect. See refuse.go.
	Refuses bool
	// Concerns has the IDs of further entries that may accept it, because a pruned entry cannot.
	Concerns []string
}

// Blocks reports whether the warning stops a strict change.
func (w Warning) Blocks() bool { return !w.Inherited && !w.Accepted }

func (w Warning) same(o Warning) bool {
	return w.Name == o.Name && w.Text == o.Text && w.Refuses == o.Refuses
}

// Report says what one change does. Its sentences hold both before and after the change is made.
type Report struct {
	Summary       []string // only for a preview
	Gains, Losses []string
	Warnings      []Warning
	// Basis lists the records on which the absence of a warning rests. A strict change requires them unchanged.
	Basis []txn.Record
	// Stranded is stored with the change, so that check goes on reporting these records.
	Stranded []orphaned.Note
	// InUse is set only in a preview: see Planner.InUse.
	InUse *adminv1.InUse
}

// sentence formats a text. It cuts out the middle of one that is too long, because advice comes last.
func sentence(format string, args ...any) string {
	text := fmt.Sprintf(format, escapeInput(args)...)
	if len(text) <= maxSentenceBytes {
		return text
	}
	const kept = (maxSentenceBytes - len("...")) / 2
	return strings.ToValidUTF8(text[:kept]+"..."+text[len(text)-kept:], "")
}

// escapeInput keeps selectors and lists of names from posing as our advice. A plain string may be one of our messages,
// so it stays as it is.
func escapeInput(args []any) []any {
	escaped := make([]any, len(args))
	for i, arg := range args {
		switch arg.(type) {
		case identity.Selector, []identity.Selector, []string:
			escaped[i] = prose.Escape(fmt.Sprint(arg))
		default:
			escaped[i] = arg
		}
	}
	return escaped
}

const omitted = "further items are not shown"

func appendBounded(list []string, next string) []string {
	switch {
	case len(list) < maxSentences-1:
		return append(list, next)
	case len(list) < maxSentences:
		return append(list, omitted)
	}
	return list
}

// Summarize adds a sentence to those with which a preview begins.
func (r *Report) Summarize(format string, args ...any) {
	r.Summary = append(r.Summary, sentence(format, args...))
}

// Gain says who gets what.
func (r *Report) Gain(format string, args ...any) {
	r.Gains = appendBounded(r.Gains, sentence(format, args...))
}

// Lose says who loses what.
func (r *Report) Lose(format string, args ...any) {
	r.Losses = appendBounded(r.Losses, sentence(format, args...))
}

// Warn adds a warning of the kind Caution.
func (r *Report) Warn(name warning.Name, format string, args ...any) {
	r.add(Warning{Kind: Caution, Name: name, Text: sentence(format, args...)})
}

// WarnAll adds a warning for each text.
func (r *Report) WarnAll(name warning.Name, texts []string) {
	for _, text := range texts {
		r.Warn(name, "%s", text)
	}
}

// WarnStranded warns if a change leaves any records to no team. It takes their texts from Describe.
func (r *Report) WarnStranded(records []string) {
	const sentences = 10 // the last one counts the rest
	for n := 1; len(records) > 0; n++ {
		part := records
		if n < sentences {
			part = records[:min(len(records), maxNamed)]
		}
		records = records[len(part):]
		r.Warn(warning.ScopeStrands, "these records stay in effect, but no scope manages them any more: %s. Delete "+
			"those that you no longer need", Some(part))
	}
}

// Describe names a record that a scope can hold, for people.
func Describe(record any) string {
	switch r := record.(type) {
	case *identity.Entry:
		return fmt.Sprintf("%s (%s)", scope.NameOf(r), r.SPIFFEID)
	case *identity.Intention:
		return fmt.Sprintf("%s (%s to %s)", scope.NameOf(r), r.Action, r.To)
	case *identity.Scope:
		return "scope " + r.Name
	case *identity.RoleBinding:
		return "role binding " + r.Name
	}
	return scope.NameOf(record)
}

// add keeps the names of the warnings beyond the limit, so that accepting the first ones does not hide them.
func (r *Report) add(w Warning) {
	if len(r.Warnings) >= maxSentences-1 && !slices.ContainsFunc(r.Warnings, w.same) {
		w.Text = omitted
	}
	if !slices.ContainsFunc(r.Warnings, w.same) {
		r.Warnings = append(r.Warnings, w)
	}
}

// Examine has examine add what is wrong with the new record as it stands, and marks what was so with the old one too.
// Either may be nil.
func Examine[T any](r *Report, old, next *T, examine func(*T)) {
	if next == nil {
		return
	}
	first := len(r.Warnings)
	if examine(next); old == nil || len(r.Warnings) == first {
		return
	}
	now := r.Warnings
	r.Warnings = nil
	examine(old)
	for i := first; i < len(now); i++ {
		had := now[i].Text != omitted && slices.ContainsFunc(r.Warnings, now[i].same)
		now[i].Inherited = now[i].Inherited || had
	}
	r.Warnings = now
}

// Merge adds another report about the same change.
func (r *Report) Merge(o *Report) {
	r.Summary, r.Basis = append(r.Summary, o.Summary...), append(r.Basis, o.Basis...)
	r.Stranded = append(r.Stranded, o.Stranded...)
	for _, text := range o.Gains {
		r.Gains = appendBounded(r.Gains, text)
	}
	for _, text := range o.Losses {
		r.Losses = appendBounded(r.Losses, text)
	}
	for _, w := range o.Warnings {
		r.add(w)
	}
}

// Texts returns the sentences of the warnings that are not accepted.
func (r *Report) Texts() []string { return r.texts(func(w Warning) bool { return !w.Accepted }) }

// Blocking returns the sentences of the warnings that stop a strict change.
func (r *Report) Blocking() []string { return r.texts(Warning.Blocks) }

func (r *Report) texts(wanted func(Warning) bool) (out []string) {
	for _, w := range r.Warnings {
		if wanted(w) {
			out = append(out, w.Text)
		}
	}
	return slices.Compact(out)
}

// Response returns the report as a preview, whose effects begin with the given sentences.
func (r *Report) Response(summary ...string) *adminv1.PreviewResponse {
	out := &adminv1.PreviewResponse{
		Effects: slices.Concat(summary, r.Summary, r.Gains, r.Losses), Gains: r.Gains, Losses: r.Losses,
		Warnings: r.Texts(), InUse: r.InUse,
	}
	for _, w := range r.Warnings {
		out.NamedWarnings = append(out.NamedWarnings, &adminv1.Warning{
			Name: string(w.Name), Text: w.Text, Accepted: w.Accepted, Blocks: w.Blocks(), Refuses: w.Refuses,
		})
	}
	return out
}

// Some lists the first few names, and counts the others.
func Some[S ~string](names []S) string {
	shown := make([]string, min(len(names), maxNamed))
	for i := range shown {
		shown[i] = string(names[i])
	}
	if len(names) > maxNamed {
		return fmt.Sprintf("%s and %d more", strings.Join(shown, ", "), len(names)-maxNamed)
	}
	return cmp.Or(strings.Join(shown, ", "), "none")
}
