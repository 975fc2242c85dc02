// Package manual finds the command lines in README.md and the user pages of docs. Only tests import it.
//
// A command line is a line of a block that is fenced as sh, a line after "$ " in another block, or a line of an
// indented block in which some line starts with a known program. Fence anything else that looks like that as text.
// A block that is fenced as console is a transcript: the text below a command line is all that the command prints.
package manual

import (
	"fmt"
	"io/fs"
	"regexp"
	"slices"
	"strings"
)

// Line is one command line, with its continuation lines and its comment.
type Line struct {
	Page    string // from the root of the project, such as docs/admin/roles.md
	Number  int
	Heading string // the nearest above it
	Fenced  bool
	Text    string
	// In a transcript, Transcript is true and Output is what the page shows below the line.
	Transcript bool
	Output     string

	sections [6]string // the headings of the sections that contain the line, by level
}

// Under reports whether the line is in the section with this heading, or in one of its subsections.
func (l Line) Under(heading string) bool { return slices.Contains(l.sections[:], heading) }

// Where returns the line's place as editors write it.
func (l Line) Where() string { return fmt.Sprintf("%s:%d", l.Page, l.Number) }

// Read returns the command lines of the project at root, in the order of each page. It leaves out docs/dev, and
// docs/reference/commands.md, which is generated from the commands.
func Read(root fs.FS) ([]Line, error) { return read(root, parse) }

// Mentions returns the code spans in the prose and the tables of the same pages.
func Mentions(root fs.FS) ([]Line, error) { return read(root, spans) }

func read(root fs.FS, parse func(page, text string) []Line) ([]Line, error) {
	pages := []string{"README.md"}
	err := fs.WalkDir(root, "docs", func(path string, _ fs.DirEntry, err error) error {
		leftOut := strings.HasPrefix(path, "docs/dev/") || path == "docs/reference/commands.md"
		if strings.HasSuffix(path, ".md") && !leftOut {
			pages = append(pages, path)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	var all []Line
	for _, page := range pages {
		text, err := fs.ReadFile(root, page)
		if err != nil {
			return nil, err
		}
		all = append(all, parse(page, string(text))...)
	}
	return all, nil
}

// A span may go on in the next line. The first two choices skip fenced and indented blocks.
var span = regexp.MustCompile("(?m)^ *```(?s:.*?)^ *```|^\n(?:    .*\n)+|`([^`\n]+(?:\n[^`\n]+)?)`")

func spans(page, text string) (found []Line) {
	for _, at := range span.FindAllStringSubmatchIndex(text, -1) {
		if at[2] >= 0 {
			code := strings.Join(strings.Fields(strings.ReplaceAll(text[at[2]:at[3]], `\|`, "|")), " ")
			found = append(found, Line{Page: page, Number: strings.Count(text[:at[2]], "\n") + 1, Text: code})
		}
	}
	return found
}

var program = regexp.MustCompile(`^([A-Z_]+=|\.?/\S+ -|\./|(bin|integration)/|(countersign|countersign-agent|kubectl|` +
	`helm|make|go|curl|ssh|sudo|runuser|systemctl|journalctl|apt|apt-get|dpkg|dnf|rpm|tar|openssl|export|echo|printf|` +
	`cat|head|cp|rm|mkdir|chmod|chown|install|docker|aws|gcloud|az|vault|bao|cosign)( |$))`)

func parse(page, text string) (found []Line) {
	var block []Line
	var heading, fence string
	var sections [6]string
	end := func() {
		found, block = append(found, commands(block, fence)...), nil
	}
	for i, text := range strings.Split(text+"\n", "\n") {
		code := strings.TrimSpace(text)
		switch {
		case strings.HasPrefix(code, "```"):
			end()
			if fence != "" {
				code = ""
			}
			fence = code
		case fence != "" || strings.HasPrefix(text, "    ") && code != "":
			block = append(block, Line{
				Page: page, Number: i + 1, Heading: heading, Fenced: fence != "", Text: code, sections: sections,
			})
		default:
			end()
			if level := len(text) - len(strings.TrimLeft(text, "#")); level > 0 && level <= len(sections) {
				heading = strings.TrimLeft(text, "# ")
				sections[level-1] = heading
				clear(sections[level:])
			}
		}
	}
	return found
}

// commands returns the command lines of one block.
func commands(block []Line, fence string) (found []Line) {
	isShell := fence == "```sh" || fence == "```bash" || (fence == "" || fence == "```") &&
		slices.ContainsFunc(block, func(l Line) bool { return program.MatchString(l.Text) })
	for _, l := range block {
		var prompt bool
		if n := len(found) - 1; n >= 0 && continues(found[n].Text) {
			found[n].Text += "\n" + l.Text
		} else if l.Text, prompt = strings.CutPrefix(l.Text, "$ "); prompt || isShell && len(words(l.Text)) > 0 {
			l.Transcript = fence == "```console"
			found = append(found, l)
		} else if n >= 0 && found[n].Transcript {
			found[n].Output += l.Text + "\n"
		}
	}
	return found
}

var (
	word         = regexp.MustCompile(`(?:'[^']*'|"[^"]*"|[^\s'"])+|['"]`)
	substitution = regexp.MustCompile(`\$\([^()]*\)`)
)

// words splits a line as far as its comment. A quote that is not closed is a word of its own.
func words(text string) []string {
	all := word.FindAllString(substitution.ReplaceAllString(strings.ReplaceAll(text, "\\\n", " "), "output"), -1)
	if i := slices.IndexFunc(all, func(w string) bool { return w[0] == '#' }); i >= 0 {
		return all[:i]
	}
	return all
}

func continues(text string) bool {
	return slices.ContainsFunc(words(text), func(w string) bool { return w == `\` || w == `'` || w == `"` })
}

var (
	operator = regexp.MustCompile(`^([|&;<>]|2>)`)
	// A program's name follows one of these words, or an operator, or starts the line.
	launcher = regexp.MustCompile(`^(\|\|?|&&|;|--|exec|sudo|[A-Z_]+=.*)$`)
)

// Calls returns the arguments of each call of a program in the line, also after a pipe, ssh or kubectl exec.
func (l Line) Calls(name string) (calls [][]string) {
	all := words(l.Text)
	for i, w := range all {
		if w != name && w != "/"+name && w != "bin/"+name ||
			i > 0 && !launcher.MatchString(all[i-1]) && (i < 2 || all[i-2] != "ssh") {
			continue
		}
		args := []string{}
		for _, arg := range all[i+1:] {
			if operator.MatchString(arg) {
				break
			}
			arg, last := strings.CutSuffix(arg, ";")
			args = append(args, unquote(arg))
			if last {
				break
			}
		}
		calls = append(calls, args)
	}
	return calls
}
