// Package shellword quotes the arguments of commands that are printed for a user to paste.
package shellword

import (
	"regexp"
	"strings"
)

var plainWord = regexp.MustCompile(`^[\w/.:@+-]+$`)

// Quote quotes s if a shell would change it.
func Quote(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}
