// Package errtext prepares an error's text for people.
package errtext

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// OnePrefix names one kind of error, the outermost, however many layers have wrapped it or faults are listed.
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
	return strings.Join(kept, "")
}
