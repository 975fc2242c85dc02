package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

const (
	// maxComment leaves some room below the 65,536 characters that GitHub takes for a comment.
	maxComment = 60_000
	// maxCommentLine keeps one value from taking the room of all other lines.
	maxCommentLine = 2000
)

// Section is a part of a comment. Title is Markdown. Lines may hold any text.
type Section struct {
	Title, Syntax string
	Lines         []string
}

// Markdown prints a comment for a pull request, with the sections that have lines. The lines stay text: they are in a
// code block, which has no links, mentions, HTML or commands for bots. A section that is too long says what it omits.
func Markdown(w io.Writer, title string, sections ...Section) error {
	var b strings.Builder
	fmt.Fprintf(&b, "### %s\n", title)
	sections = slices.DeleteFunc(sections, func(s Section) bool { return len(s.Lines) == 0 })
	for i, s := range sections {
		// Each later section keeps a share, so that many warnings cannot hide all changes.
		room := maxComment - b.Len() - (len(sections)-1-i)*maxComment/8
		block, fence, shown := s.block(room)
		fmt.Fprintf(&b, "\n**%s**\n\n%s%s\n%s%[2]s\n", s.Title, fence, s.Syntax, block)
		if left := len(s.Lines) - shown; left > 0 {
			fmt.Fprintf(&b, "\n**%d more lines are left out.** The output without `-o markdown` has all.\n", left)
		}
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// block returns the first lines, and a fence that none of them contains.
func (s Section) block(room int) (text, fence string, shown int) {
	var b strings.Builder
	fence = "```"
	for _, line := range s.Lines {
		if line = identity.Printable(line); len(line) > maxCommentLine {
			line = prose.Prefix(line, maxCommentLine) + " ... (cut off)"
		}
		needed := fence
		for strings.Contains(line, needed) {
			needed += "`"
		}
		if b.Len()+len(line)+2*len(needed) > room {
			break
		}
		b.WriteString(line + "\n")
		fence, shown = needed, shown+1
	}
	return b.String(), fence, shown
}
