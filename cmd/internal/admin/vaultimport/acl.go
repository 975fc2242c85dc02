package vaultimport

import (
	"cmp"
	"math"
	"slices"
	"strings"
)

// pattern is the path of a rule. A segment "+" stands for any one segment, and a "*" at the end for any text.
type pattern struct {
	text     string
	segments []string // without the final "*"
	glob     bool     // it ends in "*"
}

func parsePattern(text string) pattern {
	path, glob := strings.CutSuffix(text, "*")
	return pattern{text: text, segments: strings.Split(path, "/"), glob: glob}
}

// agrees compares the segments that both the pattern and the path have.
func (p pattern) agrees(path []string) bool {
	for i, want := range p.segments[:min(len(p.segments), len(path))] {
		if p.glob && i == len(p.segments)-1 {
			return strings.HasPrefix(path[i], want)
		}
		if want != "+" && want != path[i] {
			return false
		}
	}
	return true
}

func (p pattern) matches(path string) bool {
	segments := strings.Split(path, "/")
	extra := len(segments) - len(p.segments)
	return (extra == 0 || (extra > 0 && p.glob)) && p.agrees(segments)
}

// covers reports whether the pattern matches every path that begins with the directory, which ends in a slash.
func (p pattern) covers(directory string) bool { return p.glob && p.matches(directory) }

// reaches reports whether the pattern matches some path that begins with the directory.
func (p pattern) reaches(directory string) bool {
	segments := strings.Split(strings.TrimSuffix(directory, "/"), "/")
	return (p.glob || len(p.segments) > len(segments)) && p.agrees(segments)
}

// wildcardIn reports whether a pattern that reaches the directory has a wildcard for the names directly in it.
func (p pattern) wildcardIn(directory string) bool {
	depth := strings.Count(directory, "/")
	return (p.glob && depth >= len(p.segments)-1) || p.segments[depth] == "+"
}

// segmentsBelow returns what remains of a pattern in a directory that it reaches.
func (p pattern) segmentsBelow(directory string) []string {
	return p.segments[min(strings.Count(directory, "/"), len(p.segments)):]
}

// prefixIn returns how the names begin that a pattern can match in a directory that it reaches, or that lead to a
// match. The only other such name is a secret that namesIn returns.
func (p pattern) prefixIn(directory string) string {
	rest := p.segmentsBelow(directory)
	switch {
	case len(rest) == 1 && p.glob:
		return rest[0]
	case len(rest) == 0 || rest[0] == "+":
		return ""
	}
	return rest[0] + "/"
}

// namesIn returns the secrets and subdirectories that a pattern spells out in a directory that it reaches.
//
// The pattern app* spells out both app and app/. Clients such as Spring Cloud Vault ask for those even if they do not
// exist, and may fail if the answer is "permission denied" instead of "not found".
func (p pattern) namesIn(directory string) []string {
	rest := p.segmentsBelow(directory)
	switch {
	case len(rest) == 0 || rest[0] == "" || rest[0] == "+":
		return nil
	case len(rest) > 1:
		return []string{rest[0] + "/"}
	case !p.glob:
		return rest
	case strings.TrimRight(rest[0], "-_.") != rest[0]: // team-* is not meant for a secret called team-
		return nil
	}
	return []string{rest[0], rest[0] + "/"}
}

func (p pattern) exact() bool { return !p.glob && !slices.Contains(p.segments, "+") }

// priority orders the patterns that match one path, as "Priority matching" in Vault's documentation of policies does.
// The greater one wins: a later first wildcard, then no "*", then fewer "+", then a longer text.
func (p pattern) priority() []int {
	if p.exact() {
		return []int{math.MaxInt}
	}
	return []int{strings.IndexAny(p.text, "+*"), -strings.Count(p.text, "*"), -strings.Count(p.text, "+"), len(p.text)}
}

// verdict is what all rules with one path say about a capability.
type verdict struct {
	pattern
	allowed bool
}

// acl decides one capability for one of Vault's tokens. The first verdict that matches a path counts, so a specific
// rule without the capability takes away what a wider rule allows.
type acl []verdict

// newACL merges the rules of a token's policies. An uncertain rule is one that the token may or may not have, or whose
// path is not fully known. Such a rule allows nothing, and denies wherever it might take the capability away.
func newACL(capability string, rules, uncertain []rule) acl {
	byPath := map[string][]rule{}
	for _, r := range rules {
		if capability == "list" || !strings.HasSuffix(r.path, "/") { // no secret's name ends in a slash
			byPath[r.path] = append(byPath[r.path], r)
		}
	}

	var merged acl
	for path, same := range byPath {
		allowed := slices.ContainsFunc(same, func(r rule) bool { return r.allows(capability) })
		merged = append(merged, verdict{parsePattern(path), allowed && !slices.ContainsFunc(same, rule.denies)})
	}
	slices.SortFunc(merged, func(a, b verdict) int {
		return cmp.Or(slices.Compare(b.priority(), a.priority()), strings.Compare(b.text, a.text))
	})

	var vetoes acl
	for _, r := range uncertain {
		if !r.allows(capability) {
			vetoes = append(vetoes, verdict{pattern: r.pattern()})
		}
	}
	return append(vetoes, merged...)
}

func (a acl) decide(path string) (_ verdict, found bool) {
	for _, v := range a {
		if v.matches(path) {
			return v, true
		}
	}
	return verdict{}, false
}

// below returns the verdicts that can decide a path in the directory, and whether they allow every such path.
func (a acl) below(directory string) (deciding acl, allowsAll bool) {
	allowsAll = true
	for _, v := range a {
		if !v.reaches(directory) {
			continue
		}
		deciding, allowsAll = append(deciding, v), allowsAll && v.allowed
		if v.covers(directory) {
			return deciding, allowsAll
		}
	}
	return deciding, false
}

// lists reports whether Vault surely, or at least possibly, allows listing a directory. Vault looks for a rule both
// with and without the final slash, and its versions differ in which of two wildcard rules they prefer.
func (a acl) lists(directory string) (surely, possibly bool) {
	with, _ := a.decide(directory)
	without, found := a.decide(strings.TrimSuffix(directory, "/"))
	return with.allowed && (without.allowed || !found), with.allowed || without.allowed
}
