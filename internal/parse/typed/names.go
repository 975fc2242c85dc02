package typed

import (
	"errors"
	"strings"
)

const scheme = "spiffe://"

// Word returns a word whose case has no meaning, such as a format or a DNS name, in lower case. It leaves a template
// alone, because the case of a label in a placeholder has a meaning.
func Word(s string) string {
	if strings.Contains(s, "{") {
		return s
	}
	return lower(strings.TrimSpace(s))
}

// TrustDomain returns the bare name for Example.org and spiffe://example.org/. It returns text with a path unchanged,
// for the caller to refuse.
func TrustDomain(s string) string {
	name := strings.TrimSuffix(strings.TrimPrefix(Word(s), scheme), "/")
	if name == "" || strings.Contains(name, "/") {
		return s
	}
	return name
}

// WholeID puts the scheme and the trust domain of a SPIFFE ID or pattern into lower case (SPIFFE-ID section 2.4). The
// path keeps its case. It is for rules, which may name any trust domain, and so it never adds the scheme:
// shop.example.org/orders may be a URL, and a rule that denied it as an ID would deny nobody.
func WholeID(s string) string {
	if len(s) < len(scheme) || lower(s[:len(scheme)]) != scheme {
		return s
	}
	domain, _, _ := strings.Cut(s[len(scheme):], "/")
	return scheme + Word(domain) + s[len(scheme)+len(domain):]
}

// ID is like WholeID, and also adds the scheme to example.org/web. Use it only where a wrong guess fails: where the ID
// must be of the own trust domain, or selects among IDs that exist. It leaves web, prod/web and example.org unchanged.
func ID(s string) string {
	domain, path, _ := strings.Cut(s, "/")
	if path != "" && strings.Contains(strings.Trim(domain, "."), ".") && !strings.ContainsAny(domain, ":{@") {
		s = scheme + s
	}
	return WholeID(s)
}

// Selector puts the kind of a selector into lower case. Its value keeps its case.
func Selector(s string) string {
	parts := strings.SplitN(s, ":", 3)
	if len(parts) < 3 {
		return s
	}
	return lower(parts[0]+":"+parts[1]) + ":" + parts[2]
}

// Fold returns a name without its case and separators, so that trustDomain and trust-domain equal trust_domain.
func Fold(name string) string {
	return strings.Map(func(r rune) rune {
		if r == '_' || r == '-' || r == ' ' {
			return -1
		}
		return r
	}, lower(name))
}

// Choice returns the choice that s spells, whatever its case and separators.
func Choice(s string, choices ...string) (string, error) {
	folded := Fold(s)
	for _, c := range choices {
		if Fold(c) == folded {
			return c, nil
		}
	}
	return "", errors.New("expected " + Or(choices))
}

// Level reads a log level.
func Level(s string) (string, error) {
	if Fold(s) == "warning" {
		return "warn", nil
	}
	return Choice(s, "debug", "info", "warn", "error")
}

// Or joins words as in "a, b or c".
func Or(words []string) string {
	if len(words) < 2 {
		return strings.Join(words, "")
	}
	return strings.Join(words[:len(words)-1], ", ") + " or " + words[len(words)-1]
}

// Nearest returns the names that s most likely is a mistake for: those with the fewest wrong letters, or else those
// that begin or end with it, or it with them. It is for messages only.
func Nearest(s string, names []string) (near []string) {
	if s = Fold(s); s == "" || len(s) > 64 {
		return nil
	}
	best := 1 + len(s)/6
	for _, name := range names {
		switch d := Distance(s, Fold(name)); {
		case d < best:
			best, near = d, []string{name}
		case d == best:
			near = append(near, name)
		}
	}
	if near != nil {
		return near
	}
	for _, name := range names {
		short, long := s, Fold(name)
		if len(short) > len(long) {
			short, long = long, short
		}
		if len(short) >= 3 && (strings.HasPrefix(long, short) || strings.HasSuffix(long, short)) {
			near = append(near, name)
		}
	}
	return near
}

// Distance is the edit distance. It counts the letters that are added, dropped, changed or swapped with a neighbour.
func Distance(a, b string) int {
	d := make([][]int, len(a)+1)
	for i := range d {
		d[i] = make([]int, len(b)+1)
		for j := range d[i] {
			if i == 0 || j == 0 {
				d[i][j] = i + j
				continue
			}
			d[i][j] = 1 + min(d[i-1][j], d[i][j-1], d[i-1][j-1])
			if a[i-1] == b[j-1] {
				d[i][j] = d[i-1][j-1]
			} else if i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1] {
				d[i][j] = min(d[i][j], 1+d[i-2][j-2])
			}
		}
	}
	return d[len(a)][len(b)]
}
