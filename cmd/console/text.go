package console

import (
	"embed"
	"fmt"
	"html/template"
	"math/big"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/prose"
)

//go:embed templates static
var files embed.FS

// parseTemplates parses all of templates/*.html into one set.
func parseTemplates(now func() time.Time) (*template.Template, error) {
	return template.New("").Funcs(pageFuncs()).Funcs(template.FuncMap{
		"text":     visible,                                                // {{text .Name}}
		"ago":      func(t any) template.HTML { return timeTag(t, now()) }, // "3 min ago" or "in 2 days"
		"duration": roughDuration,                                          // "90 min"
		"number":   number,                                                 // "10,000"
		"plural":   plural,                                                 // {{plural 2 "entry" "entries"}}
		"link":     link,                                                   // href="{{link "identity" "id" .ID}}"
		"command":  command,                                                // {{command "agent ban" .ID}}
		"join":     strings.Join,
		"reword":   errtext.Reword,
		"message":  message,
	}).ParseFS(files, "templates/*.html")
}

// The characters that shape their neighbours in ordinary text, such as a Persian word or an emoji.
const (
	nonJoiner = '\u200c'
	joiner    = '\u200d'
	keycap    = "\u20e3" // follows a digit and a variation selector
)

// hidden reports whether a character is invisible, or changes how its neighbours appear.
func hidden(r rune) bool {
	return !unicode.IsGraphic(r) ||
		unicode.In(r, unicode.Other_Default_Ignorable_Code_Point, unicode.Variation_Selector)
}

// shapes reports whether a hidden character is a part of ordinary text, given the last character that was written and
// the text that follows. It never is within ASCII or in a run, where it could only disguise a name or carry data.
func shapes(before, r rune, after string) bool {
	followsGlyph := before > unicode.MaxASCII && !hidden(before)
	switch {
	case r == joiner:
		return followsGlyph || unicode.Is(unicode.Variation_Selector, before)
	case r == nonJoiner:
		return followsGlyph
	case unicode.Is(unicode.Variation_Selector, r):
		return followsGlyph || (!hidden(before) && strings.HasPrefix(after, keycap))
	}
	return false
}

// visible spells out control, escape and bidirectional characters, and bytes that are not UTF-8.
func visible(s string) string { return spellOut(s, "") }

// spellOut is visible, except for the characters in keep. All HTML passes through it, so a template that forgets
// "text" still cannot reorder a line.
func spellOut(s, keep string) string {
	var b strings.Builder
	b.Grow(len(s))
	for len(s) > 0 {
		r, n := utf8.DecodeRuneInString(s)
		switch {
		case r >= ' ' && r <= '~':
			b.WriteByte(s[0])
		case r == utf8.RuneError && n == 1:
			fmt.Fprintf(&b, `\x%02x`, s[0])
		case !hidden(r) || strings.ContainsRune(keep, r) || shapes(lastRune(b.String()), r, s[n:]):
			b.WriteString(s[:n])
		case r > 0xffff:
			fmt.Fprintf(&b, `\U%08x`, r)
		default:
			fmt.Fprintf(&b, `\u%04x`, r)
		}
		s = s[n:]
	}
	return b.String()
}

func lastRune(s string) rune {
	if s == "" {
		return ' '
	}
	r, _ := utf8.DecodeLastRuneInString(s)
	return r
}

// timeTag shows a time.Time or a Timestamp relative to now. console.js keeps the text current.
func timeTag(v any, now time.Time) template.HTML {
	t, _ := v.(time.Time)
	if p, _ := v.(*timestamppb.Timestamp); p != nil {
		t = p.AsTime()
	}
	if t.IsZero() {
		return "–"
	}
	words := roughDuration(now.Sub(t)) + " ago"
	if t.After(now) {
		words = "in " + roughDuration(t.Sub(now))
	}
	return template.HTML(fmt.Sprintf(`<time datetime="%s" title="%[1]s">%s</time>`,
		t.UTC().Format(time.RFC3339), words))
}

// roughDuration rounds a time.Duration or a Duration down to one unit.
func roughDuration(v any) string {
	d, _ := v.(time.Duration)
	if p, ok := v.(*durationpb.Duration); ok {
		d = p.AsDuration()
	}
	switch {
	case d < 2*time.Minute:
		return fmt.Sprintf("%d s", d/time.Second)
	case d < 2*time.Hour:
		return fmt.Sprintf("%d min", d/time.Minute)
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h", d/time.Hour)
	}
	return fmt.Sprintf("%d days", d/(24*time.Hour))
}

// number groups the digits of an integer of any type.
func number(n any) string {
	if whole, ok := new(big.Int).SetString(fmt.Sprint(n), 10); ok {
		return humanize.BigComma(whole)
	}
	return fmt.Sprint(n)
}

func plural(n any, one, many string) string {
	if s := number(n); s != "1" {
		return s + " " + many
	}
	return "1 " + one
}

// link returns the relative address of a page. It takes keys and values in turn, and leaves out empty values.
func link(path string, pairs ...string) string {
	q := url.Values{}
	for i := 0; i+1 < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			q.Add(pairs[i], pairs[i+1])
		}
	}
	if len(q) == 0 {
		return path
	}
	return path + "?" + q.Encode()
}

// command shows a command line to copy. words is a constant, such as "agent ban"; each argument is quoted for a shell.
func command(words string, args ...string) template.HTML {
	line := "countersign " + words
	for _, a := range args {
		line += " " + shellQuote(a)
	}
	return commandLine(line)
}

func commandLine(line string) template.HTML {
	return template.HTML(`<code class="command">` + template.HTMLEscapeString(visible(line)) + `</code>`)
}

// message shows a member's message, with each command that it suggests on its own line. Notes, hints and the reasons in
// records must use "text" instead. Others write those, and must not be able to pass a command off as our advice.
func message(s string) (out template.HTML) {
	for _, part := range prose.Split(errtext.Reword(s)) {
		out += template.HTML(template.HTMLEscapeString(visible(part.Text)))
		if part.Command != "" {
			out += commandLine(part.Command)
		}
	}
	return out
}

var shellSafe = regexp.MustCompile(`^[A-Za-z0-9_@%+:,./-][A-Za-z0-9_@%+=:,./-]*$`)

// shellQuote makes one word of s. It writes hidden characters as $'\xNN', so that pasting them cannot drive a terminal.
func shellQuote(s string) string {
	if shellSafe.MatchString(s) {
		return s
	}
	if visible(s) == s && !strings.ContainsAny(s, `'\`) {
		return "'" + s + "'"
	}
	// The result has no inner quote, so a shell that lacks $'...' still reads one word and runs nothing.
	b := []byte("$'")
	for _, c := range []byte(s) {
		if c >= ' ' && c <= '~' && !strings.ContainsRune(`'\!`, rune(c)) {
			b = append(b, c)
		} else {
			b = append(b, `\x`+strconv.FormatUint(0x100|uint64(c), 16)[1:]...)
		}
	}
	return string(b) + "'"
}
