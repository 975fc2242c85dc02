package manual

import (
	"regexp"
	"slices"
	"strings"
)

// RanIn reports whether a shell script holds the line as a whole command: the same words, and none after them. Words
// may stand before it, such as exec or timeout. Each placeholder of the line stands for any text without a space.
func (l Line) RanIn(script string, placeholders []string) bool {
	pattern := regexp.QuoteMeta(plain(l.Text))
	if len(placeholders) > 0 {
		var each []string
		for _, p := range placeholders {
			each = append(each, regexp.QuoteMeta(regexp.QuoteMeta(p)))
		}
		holes := regexp.MustCompile(strings.Join(each, "|"))
		holes.Longest()
		pattern = holes.ReplaceAllLiteralString(pattern, `\S+`)
	}
	return regexp.MustCompile(`(^| )` + pattern + `($| ?; | &&? )`).MatchString(plain(script))
}

// OutputPattern returns the regular expression for the output of a transcript's line, and "" for any other line. It is
// valid in Go and in Bash, and applies to output in which each run of white space has become one space. The page's
// "..." stands for any text.
func (l Line) OutputPattern() string {
	if !l.Transcript {
		return ""
	}
	shown := regexp.QuoteMeta(strings.Join(strings.Fields(l.Output), " "))
	return "^ ?" + strings.ReplaceAll(shown, `\.\.\.`, ".*") + " ?$"
}

// Shows reports whether output is what the page shows for the line. Outside a transcript any output is.
func (l Line) Shows(output string) bool {
	return regexp.MustCompile(l.OutputPattern()).MatchString(strings.Join(strings.Fields(output), " "))
}

// plain returns a script's commands without comments, quotes and line breaks, with " ; " between them.
func plain(script string) string {
	var all []string
	for _, l := range parse("", "```sh\n"+script+"\n```") {
		words := word.FindAllString(strings.ReplaceAll(l.Text, "\\\n", " "), -1)
		if i := slices.IndexFunc(words, func(w string) bool { return w[0] == '#' }); i >= 0 {
			words = words[:i]
		}
		all = append(all, strings.Join(strings.Fields(unquote(strings.Join(words, " "))), " "))
	}
	return strings.Join(all, " ; ")
}

func unquote(s string) string { return strings.NewReplacer(`'`, "", `"`, "").Replace(s) }
