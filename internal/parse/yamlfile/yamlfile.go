// Package yamlfile is the one reader of YAML and JSON files. Decode, Documents and Pairs give every kind of file the
// same encodings, aliases and merge keys. Reader adds strict values, and collects the faults with their lines. The
// caller says what each field holds, so nothing depends on YAML's guesses about types.
package yamlfile

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

// DefaultFaults is how many faults are kept unless Faults.Max says otherwise.
const DefaultFaults = 20

// Faults holds the first faults, each with its place.
type Faults struct {
	Max   int
	Lines []string
}

// Full reports whether further faults are dropped.
func (f *Faults) Full() bool { return len(f.Lines) >= cmp.Or(f.Max, DefaultFaults) }

// Add adds a fault.
func (f *Faults) Add(place, format string, args ...any) {
	if !f.Full() {
		f.Lines = append(f.Lines, identity.Printable(place+": "+fmt.Sprintf(format, args...)))
	}
}

// Err returns nil, or an error that wraps identity.ErrInvalid and has a line for each fault.
func (f *Faults) Err() error {
	if len(f.Lines) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s", identity.ErrInvalid, strings.Join(f.Lines, "\n"))
}

// CheckDensity refuses a large text of tiny values before it is parsed. A value takes about 170 bytes of memory however
// short it is, and real records have names.
func CheckDensity(text []byte) error {
	const alwaysAllowed, minBytesPerValue = 1_000_000, 5
	values := 0
	for _, separator := range []string{",", ":", "[", "- ", "-\n", "-\r", "? "} {
		values += bytes.Count(text, []byte(separator))
	}
	if values > max(alwaysAllowed, len(text)/minBytesPerValue) {
		return errors.New("the file has too many values to parse (over a million). If it is the right file, split it " +
			"into several")
	}
	return nil
}

// Reader reads the nodes of one file.
type Reader struct {
	Name string // of the file
	*Faults
}

// Documents calls each with the root of every document that has content. It reports whether the file is valid but has
// no content.
func (p *Reader) Documents(data []byte, each func(*yaml.Node)) (empty bool) {
	text, err := Decode(data)
	if err == nil {
		err = CheckDensity(text)
	}
	if err != nil {
		p.Add(p.Name, "%v", err)
		return false
	}
	empty = true
	replaced := bytes.Contains(text, []byte("\ufffd")) && !utf8.Valid(data)
	for doc, mistake := range Documents(text) {
		if empty = false; mistake != nil {
			p.syntax(text, mistake)
		} else if n := withReplacement(doc, replaced); n != nil {
			p.Bad(n, "this text is not valid UTF-8. Save the file as UTF-8")
		} else {
			each(doc.Content[0])
		}
		if p.Full() {
			break
		}
	}
	return empty
}

func (p *Reader) syntax(text []byte, m *Mistake) {
	// The parser blames the line of a slip, or the one at which the slip's block begins.
	if slip := Slip(string(text), nil); slip != nil && slip.Line >= m.Line-1 {
		m = slip
	}
	why := strings.Replace(m.Text, "any token", "a value, such as a tab or a backquote", 1)
	if m.Line > 0 {
		why = fmt.Sprintf("line %d: %s", m.Line, why)
	}
	p.Add(p.Name, "not YAML or JSON: %.200s", why)
}

// withReplacement returns the first node with a character that Decode has replaced, if it has replaced any.
func withReplacement(n *yaml.Node, replaced bool) *yaml.Node {
	if !replaced {
		return nil
	}
	for _, child := range n.Content {
		if found := withReplacement(child, true); found != nil {
			return found
		}
	}
	if strings.Contains(n.Value, "\ufffd") {
		return n
	}
	return nil
}

// Place returns FILE:LINE:COLUMN.
func (p *Reader) Place(n *yaml.Node) string { return fmt.Sprintf("%s:%d:%d", p.Name, n.Line, n.Column) }

// Bad adds a fault at a node.
func (p *Reader) Bad(n *yaml.Node, format string, args ...any) { p.Add(p.Place(n), format, args...) }

// Fields holds the function that reads each field of a mapping.
type Fields map[string]func(*yaml.Node)

func (f Fields) String() string { return strings.Join(slices.Sorted(maps.Keys(f)), ", ") }

// Mapping calls the function of each field. An unknown or repeated field is a fault.
func (p *Reader) Mapping(n *yaml.Node, known Fields) {
	if IsNull(n) {
		p.Bad(n, "this item is empty. Remove it, or give it some of the fields %s", known)
		return
	} else if n.Kind != yaml.MappingNode {
		p.Bad(n, "expected a mapping with some of the fields %s", known)
		return
	}
	pairs, err := Pairs(n)
	if err == nil && mergesTwice(n) { // other programs let the second win
		err = errors.New("the YAML merge key << is given twice. Write \"<<: [*FIRST, *SECOND]\"")
	}
	if err != nil {
		p.Bad(n, "%v", err)
		return
	}
	var seen []string
	for i := 0; i < len(pairs) && !p.Full(); i++ {
		switch key := pairs[i].Key; {
		case known[key.Value] == nil:
			near := typed.Or(typed.Nearest(key.Value, slices.Sorted(maps.Keys(known))))
			if near != "" {
				near = " (perhaps " + near + ")"
			}
			p.Bad(key, "unknown field %.40q%s. The valid fields are %s", key.Value, near, known)
		case slices.Contains(seen, key.Value):
			p.Bad(key, "field %s is given twice", key.Value)
		default:
			seen = append(seen, key.Value)
			known[key.Value](pairs[i].Value)
		}
	}
}

func mergesTwice(n *yaml.Node) bool {
	merges := 0
	for i := 0; i < len(n.Content); i += 2 {
		if n.Content[i].Tag == "!!merge" {
			merges++
		}
	}
	return merges > 1
}

// List also accepts a single element in place of a list, and nothing in place of an empty one.
func (p *Reader) List(n *yaml.Node, limit int, each func(*yaml.Node)) {
	switch {
	case IsNull(n):
	case n.Kind != yaml.SequenceNode:
		each(n)
	case len(n.Content) > limit:
		p.Bad(n, "the list is too long (%d items, the limit is %d)", len(n.Content), limit)
	default:
		for i := 0; i < len(n.Content) && !p.Full(); i++ {
			each(Resolve(n.Content[i]))
		}
	}
}

// Restriction reads a list that narrows a record. An empty one may mean "none" to its author, and would match all.
func (p *Reader) Restriction(n *yaml.Node, limit int, each func(*yaml.Node)) {
	if n.Tag == "!!null" || n.Kind != yaml.ScalarNode && len(n.Content) == 0 {
		p.Bad(n, "the list is empty. Add items, or remove the field to match everything")
		return
	}
	p.List(n, limit, each)
}

// Text reads one value, without the line break that a block ends with.
func (p *Reader) Text(n *yaml.Node) string {
	if n.Kind != yaml.ScalarNode {
		p.Bad(n, "expected one value, not a list or mapping")
	}
	if n.Tag == "!!null" {
		return ""
	}
	return strings.TrimRight(n.Value, "\n")
}

// Word reads a text that must not be empty.
func (p *Reader) Word(n *yaml.Node) string {
	text := p.Text(n)
	if strings.TrimSpace(text) == "" && n.Kind == yaml.ScalarNode {
		p.Bad(n, "the value is empty. Set a value, or remove the field")
	}
	return text
}

// Number reads decimal digits only. YAML would take 0443 for octal.
func (p *Reader) Number(n *yaml.Node, bits int, want string) uint64 {
	v, err := strconv.ParseUint(n.Value, 10, bits)
	if err != nil {
		p.Bad(n, "%.40q: expected %s", n.Value, want)
	}
	return v
}

// Bool reads true or false.
func (p *Reader) Bool(n *yaml.Node) bool {
	v, err := typed.Bool(n.Value)
	if err != nil {
		p.Bad(n, "%.40q: expected true or false", n.Value)
	}
	return v
}

// Time reads a time with its zone.
func (p *Reader) Time(n *yaml.Node) time.Time {
	text := strings.Replace(n.Value, " ", "T", 1)
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		t, err = time.Parse("2006-01-02T15:04:05-0700", text)
	}
	if t = t.UTC(); err != nil || t.Year() < 1970 || t.Year() > 9999 {
		p.Bad(n, "%.40q: expected a time with its zone, such as 2027-01-31T12:00:00Z", n.Value)
	}
	return t
}
