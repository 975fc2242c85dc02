package idindex

import (
	"strings"

	"countersign.io/countersign/identity"
)

// Name describes a set of IDs by their path segments. The zero value is the empty set.
type Name struct {
	segments []segment
	deeper   bool // any number of further segments may follow
}

// segment is the text head, or, if it is open, any text that begins with head and ends with tail.
type segment struct {
	head, tail string
	open       bool
}

// OfPattern returns the IDs that a pattern matches.
func OfPattern(p identity.Pattern) Name {
	base, below := strings.CutSuffix(string(p), "/*")
	n := Name{deeper: below}
	for text := range strings.SplitSeq(base, "/") {
		n.segments = append(n.segments, segment{head: text})
	}
	if below {
		n.segments = append(n.segments, segment{open: true})
	}
	return n.withoutScheme()
}

// These limits bound the memory of a stored template. Repeated placeholders can make its glob fifty times as long as
// the entry, and each segment costs a column.
const (
	maxSegments  = 16
	maxGlobBytes = 1024
)

// OfTemplate returns the IDs that an entry with this SPIFFE ID or template and these selectors may give. It overlaps
// every pattern for which identity.MayGive is true.
func OfTemplate(template string, sel []identity.Selector) Name {
	glob, ok := identity.GlobOf(template, sel)
	if !ok {
		return Name{}
	}

	var globs []string
	size, cut := 0, false
	for text := range strings.SplitSeq(glob, "/") {
		size += len(text)
		if cut = len(globs) == maxSegments || size > maxGlobBytes; cut {
			globs = append(globs, "*") // the rest may be anything
			break
		}
		globs = append(globs, strings.Clone(text)) // a substring would keep the whole glob in memory
	}

	n := OfGlobs(globs...)
	n.deeper = cut
	return n.withoutScheme()
}

// OfGlobs returns the names whose segments match the globs, in the syntax of path.Match. Such a Name cannot share an
// Index with those of SPIFFE IDs.
func OfGlobs(globs ...string) Name {
	segments := make([]segment, len(globs))
	for i, glob := range globs {
		switch first, last := strings.IndexByte(glob, '*'), strings.LastIndexByte(glob, '*'); {
		case strings.ContainsAny(glob, `?[\`):
			segments[i] = segment{open: true}
		case first < 0:
			segments[i] = segment{head: glob}
		default:
			segments[i] = segment{head: glob[:first], tail: glob[last+1:], open: true}
		}
	}
	return Name{segments: segments}
}

// withoutScheme drops the two segments of "spiffe://", which tell no IDs apart. A malformed name keeps its last one.
func (n Name) withoutScheme() Name {
	n.segments = n.segments[min(2, len(n.segments)-1):]
	return n
}

// fitsLength reports whether both names have IDs with the same number of segments.
func (n Name) fitsLength(o Name) bool {
	a, b := len(n.segments), len(o.segments)
	return a == b || (a < b && n.deeper) || (b < a && o.deeper)
}

// fitsSegments compares the segments that both names have.
func (n Name) fitsSegments(o Name) bool {
	for i := min(len(n.segments), len(o.segments)) - 1; i >= 0; i-- { // IDs differ most at their end
		if !n.segments[i].overlaps(o.segments[i]) {
			return false
		}
	}
	return true
}

func (s segment) overlaps(o segment) bool {
	switch {
	case !s.open && !o.open:
		return s.head == o.head
	case !s.open:
		return o.matches(s.head)
	case !o.open:
		return s.matches(o.head)
	}
	headsFit := strings.HasPrefix(s.head, o.head) || strings.HasPrefix(o.head, s.head)
	tailsFit := strings.HasSuffix(s.tail, o.tail) || strings.HasSuffix(o.tail, s.tail)
	return headsFit && tailsFit
}

// matches reports whether an open segment can be the text.
func (s segment) matches(text string) bool {
	rest, ok := strings.CutPrefix(text, s.head)
	return ok && strings.HasSuffix(rest, s.tail)
}
