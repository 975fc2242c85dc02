package identity

import (
	"strings"
	"unicode"

	"golang.org/x/text/unicode/rangetable"
)

// IsPrintable is unicode.IsPrint as of Unicode 15, whichever version Go has. The audit log's encoding and the checks of
// replicated records depend on it, so all releases must give the same answer (docs/dev/FORMATS.md).
func IsPrintable(r rune) bool {
	return unicode.IsPrint(r) && (r <= unicode.MaxASCII || unicode.Is(rangetable.Assigned("15.0.0"), r))
}

// Printable makes untrusted text safe to print on one line of a terminal.
func Printable(s string) string {
	return strings.Map(func(r rune) rune {
		if r == unicode.ReplacementChar || !IsPrintable(r) {
			return '?'
		}
		return r
	}, s)
}
