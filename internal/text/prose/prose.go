// Package prose formats the parts of a message for people: counts, durations and suggested commands.
package prose

import (
	"fmt"
	"regexp"
	"strings"
	"time"
)

type integer interface {
	~int | ~int32 | ~int64 | ~uint | ~uint16 | ~uint32 | ~uint64
}

// Plural returns one if n is 1, and many otherwise.
func Plural[N integer](n N, one, many string) string {
	if n == 1 {
		return one
	}
	return many
}

// Count returns n with the words that agree with it, such as "1 entry" or "3 agents have".
func Count[N integer](n N, one, many string) string {
	return fmt.Sprintf("%d %s", n, Plural(n, one, many))
}

// Duration describes the length of d in one unit, such as "42 minutes". It rounds to the nearest whole number and
// ignores the sign, so it does not suit a limit or a setting, which must be shown exactly.
func Duration(d time.Duration) string {
	const day = 24 * time.Hour
	d = d.Abs()
	unit, name := time.Second, "second"
	switch {
	case d < time.Second:
		return "less than a second"
	case d >= 3*day:
		unit, name = day, "day"
	case d >= 3*time.Hour, d%time.Hour == 0:
		unit, name = time.Hour, "hour"
	case d >= 2*time.Minute, d%time.Minute == 0:
		unit, name = time.Minute, "minute"
	}
	return Count(int64(d.Round(unit)/unit), name, name+"s")
}

// Ago describes a past time, such as "42 minutes ago". A time after now comes from another clock, and counts as now.
func Ago(t, now time.Time) string { return Duration(max(now.Sub(t), 0)) + " ago" }

// Prefix returns at most the first n bytes of s. It drops invalid UTF-8, such as half a character at the end.
func Prefix(s string, n int) string { return strings.ToValidUTF8(s[:min(len(s), n)], "") }

// Truncate returns s if it has at most n bytes, and otherwise its Prefix followed by "...".
func Truncate(s string, n int) string {
	if len(s) <= n {
		return s
	}
	return Prefix(s, n) + "..."
}

// Fit is Truncate for a hard limit, which the three dots must not exceed either.
func Fit(s string, n int) string {
	if len(s) <= n {
		return s
	}
	return Truncate(s, n-len("..."))
}

// suggestion matches a suggested command, which is its first group. A backtick within the shell's single quotes does
// not end the command. The first alternative skips a value in double quotes, because someone else may have chosen that
// value, and must not be able to make it look like our advice. Its closing quote is optional, because a long
// message may have been truncated inside the value.
var suggestion = regexp.MustCompile(`"(?:[^"\\]|\\.)*"?|: \x60((?:'[^']*'|\\.|[^\x60'\\])+)\x60[.;,:]?(?: |$)`)

// Escape prepares somebody's input for a message that shows it without quotes. It escapes backticks, with which the
// input could pose as a suggested command, and double quotes, with which it could hide ours or expose a quoted value.
func Escape[S ~string](input S) string {
	return strings.ReplaceAll(strings.ReplaceAll(string(input), "`", `\x60`), `"`, `\x22`)
}

// Part is a piece of a message: some text, and the command that it introduces, if any.
type Part struct{ Text, Command string }

// Split divides a message after each command that it suggests.
//
// A message is a single line, so that it fits into a log, a JSON field or a Kubernetes condition. It marks a suggested
// command with a colon and backticks:
//
//	To list the entries, run: `countersign entry list`
func Split(message string) (parts []Part) {
	start := 0
	for _, at := range suggestion.FindAllStringSubmatchIndex(message, -1) {
		if at[2] >= 0 {
			parts = append(parts, Part{Text: message[start:at[0]] + ":", Command: message[at[2]:at[3]]})
			start = at[1]
		}
	}
	if rest := message[start:]; strings.TrimSpace(rest) != "" || len(parts) == 0 {
		parts = append(parts, Part{Text: rest})
	}
	return parts
}

// Lines lays a message out for a terminal. Each suggested command gets its own indented line, so that it can be copied.
func Lines(message string) (lines []string) {
	for _, part := range Split(message) {
		lines = append(lines, part.Text)
		if part.Command != "" {
			lines = append(lines, "  "+part.Command)
		}
	}
	return lines
}

// Intentions replaces the old word "rules" in a text that cannot change at its source, such as an exported constant.
func Intentions(text string) string { return strings.ReplaceAll(text, "rules", "intentions") }
