// Package importer holds what the translations from other products share. Its subpackages turn SPIRE's and Consul's
// files into records for countersign apply, without a member.
//
// An import never widens: whatever cannot be expressed is left out and reported, so that nobody gains an identity or a
// permission by it.
package importer

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/hclfile"
)

// Report says how a translation differs from its input. The zero value is ready for use.
type Report struct {
	// LeftOut has a line for each thing that the result lacks, wholly or in part, with the reason.
	LeftOut []string
	// Losses has a line for each loss of a workload's access, with the next step. LeftOut has the causes.
	Losses []string

	notes []*note
	known map[string]*note
	left  map[string]bool
}

type note struct {
	text, first string
	subjects    map[string]bool
}

// Leave records that the result lacks something of the subject.
func (r *Report) Leave(subject, format string, args ...any) {
	line := identity.Printable(subject + ": " + fmt.Sprintf(format, args...))
	if r.left == nil {
		r.left = map[string]bool{}
	}
	if !r.left[line] {
		r.left[line], r.LeftOut = true, append(r.LeftOut, line)
	}
}

// Lose records that workloads will lose access.
func (r *Report) Lose(line string) { r.Losses = append(r.Losses, identity.Printable(line)) }

// Note records something that the operator should know. Subjects with the same text share a line.
func (r *Report) Note(subject, text string) {
	if r.known == nil {
		r.known = map[string]*note{}
	}
	n := r.known[text]
	if n == nil {
		n = &note{text: text, first: subject, subjects: map[string]bool{}}
		r.known[text], r.notes = n, append(r.notes, n)
	}
	n.subjects[subject] = true
}

// Notes returns a line for each text that Note was given.
func (r *Report) Notes() (lines []string) {
	for _, n := range r.notes {
		subject := n.first
		if len(n.subjects) > 1 {
			subject += fmt.Sprintf(" and %d more", len(n.subjects)-1)
		}
		lines = append(lines, identity.Printable(subject+": "+n.text))
	}
	return lines
}

// Invalid returns an error about the input, which wraps identity.ErrInvalid.
//
// Such errors have names from the imported files, also inside the errors of decoders. Text between backticks would be
// laid out as a command to copy, so every backtick is escaped, and the message cannot suggest a command in that way.
func Invalid(format string, args ...any) error {
	message := strings.ReplaceAll(identity.Printable(fmt.Sprintf(format, args...)), "`", `\x60`)
	return fmt.Errorf("%w: %s", identity.ErrInvalid, message)
}

// Reason returns the text of an error of package identity, as one line.
func Reason(err error) string {
	return strings.NewReplacer(identity.ErrInvalid.Error()+": ", "", ":\n", ": ", "\n", "; ").Replace(err.Error())
}

// Section reads a block of settings. Each getter removes its key, so that the unknown keys remain. The first value of a
// wrong type becomes the error of all sections of the file.
type Section struct {
	Path  string // for messages, such as server.federation
	block hclfile.Block
	err   *error
}

// NewSection returns the section at the top of a file. It takes over the block.
func NewSection(block hclfile.Block) Section { return Section{block: block, err: new(error)} }

// Err returns the first fault of the file.
func (s Section) Err() error { return *s.err }

// Fail records a fault of a key.
func (s Section) Fail(key, format string, args ...any) {
	if *s.err == nil {
		*s.err = fmt.Errorf("%s: %s", s.Name(key), fmt.Sprintf(format, args...))
	}
}

// Name returns the path of a key.
func (s Section) Name(key string) string {
	return strings.Trim(fmt.Sprintf("%s.%.80s", s.Path, key), ".")
}

// Has reports whether the key is there, and has not been read.
func (s Section) Has(key string) bool {
	_, ok := s.block[key]
	return ok
}

// Keys returns the keys that have not been read, sorted.
func (s Section) Keys() []string { return slices.Sorted(maps.Keys(s.block)) }

// Skip removes keys.
func (s Section) Skip(keys ...string) {
	for _, key := range keys {
		delete(s.block, key)
	}
}

// take returns a key's values. One value counts as a list of one.
func (s Section) take(key string) []any {
	v := s.block[key]
	s.Skip(key)
	if list, ok := v.([]any); ok || v == nil {
		return list
	}
	return []any{v}
}

// Texts returns a list of values, with or without quotes.
func (s Section) Texts(key string) (texts []string) {
	for _, v := range s.take(key) {
		switch v := v.(type) {
		case string:
			texts = append(texts, v)
		case hclfile.Word:
			texts = append(texts, string(v))
		default:
			s.Fail(key, "expected a string or a number")
		}
	}
	return texts
}

// Text returns one value, or "".
func (s Section) Text(key string) string {
	texts := s.Texts(key)
	if len(texts) > 1 {
		s.Fail(key, "expected one value, not a list")
	}
	return append(texts, "")[0]
}

// Bool returns false for a missing key.
func (s Section) Bool(key string) bool {
	word := strings.ToLower(s.Text(key))
	if word != "" && word != "true" && word != "false" {
		s.Fail(key, "expected true or false")
	}
	return word == "true"
}

// Sections returns a list of blocks.
func (s Section) Sections(key string) (sections []Section) {
	list := s.take(key)
	for i, v := range list {
		block, ok := v.(hclfile.Block)
		if !ok {
			s.Fail(key, "expected a block of settings")
		}
		path := s.Name(key)
		if len(list) > 1 {
			path += fmt.Sprintf("[%d]", i)
		}
		sections = append(sections, Section{path, block, s.err})
	}
	return sections
}

// Section returns one block, which is empty if the key is missing.
func (s Section) Section(key string) Section {
	sections := s.Sections(key)
	if len(sections) > 1 {
		s.Fail(key, "expected one block, not %d", len(sections))
	}
	return append(sections, Section{Path: s.Name(key), err: s.err})[0]
}
