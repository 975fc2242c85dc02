package identity

import (
	"strings"
	"unicode"
)

// Printable makes untrusted text safe to print on one line of a terminal.
func Printable(s string) string {
	return strings.Map(func(r rune) rune {
		if r == unicode.ReplacementChar || !unicode.IsPrint(r) {
			return '?'
		}
		return r
	}, s)
}
