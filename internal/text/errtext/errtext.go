// Package errtext prepares an error's text for people.
package errtext

import (
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// OnePrefix names one kind of error, the outermost, however many layers have wrapped it or faults are listed. It
// also applies Reword.
func OnePrefix(line string) string {
	kinds := []string{identity.ErrInvalid.Error(), identity.ErrPrecondition.Error(), identity.ErrUnavailable.Error()}
	var kept []string
	named := false
	for fault := range strings.SplitAfterSeq(line, "; ") {
		for part := range strings.SplitAfterSeq(fault, ": ") {
			text, followed := strings.CutSuffix(part, ": ")
			isKind := followed && slices.Contains(kinds, text)
			if !isKind || !named {
				kept = append(kept, part)
			}
			named = named || isKind
		}
	}
	return Reword(strings.Join(kept, ""))
}

const (
	quoted = `"(?:[^"\\]|\\.)*"`
	// value matches what a verb has printed. It leaves the punctuation that follows the value.
	value = `(` + quoted + `|[\w./:@+-]*\w)`
)

// Reword replaces the frozen texts in a message with clearer ones, and leaves the rest as it is. A text is frozen if
// released programs match it. Call Reword only on text for people, never on an error that goes to another of our
// programs.
func Reword(message string) string {
	for _, r := range rewordings {
		if hasWordsOf(message, r.frozen) {
			message = replace(message, r.frozen, r.shown)
		}
	}
	return message
}

// hasWordsOf is a cheap test that lets us compile a pattern only for a message that needs it.
func hasWordsOf(message, frozen string) bool {
	for words := range strings.SplitSeq(frozen, "%v") {
		if !strings.Contains(message, words) {
			return false
		}
	}
	return true
}

// replace skips text in double quotes, because that is somebody's input, which must be shown as it was given. The
// closing quote is optional, because a long message may have been truncated.
func replace(message, frozen, shown string) string {
	pattern := strings.ReplaceAll(regexp.QuoteMeta(frozen), "%v", value)
	exact := regexp.MustCompile("^" + pattern + "$")
	return regexp.MustCompile(pattern+"|"+quoted+"?").ReplaceAllStringFunc(message, func(found string) string {
		return exact.ReplaceAllString(found, shown)
	})
}

// SplitFaults gives each further fault in the input its own line. A member's list of faults arrives as one line. Text
// in double quotes is somebody's input, and is never split.
func SplitFaults(message string) string {
	separator := "; " + identity.ErrInvalid.Error() + ": "
	return replace(message, separator, "\nAlso: ")
}
