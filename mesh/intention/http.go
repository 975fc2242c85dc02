package intention

import (
	"cmp"
	"strings"
	"unicode"

	"golang.org/x/net/http/httpguts"

	"countersign.io/countersign/identity"
)

// Servers differ in which spellings of a request they treat alike. So an allow matches only the spelling that it
// names, and a deny matches every spelling that a common server would take for the same request.

// httpMatch is an identity.HTTPMatch with its path decoded.
type httpMatch struct {
	rule    *rule
	method  string
	headers []identity.HeaderMatch
	path    string // without the star; empty: any
	folded  string
	prefix  bool
}

func newHTTPMatch(r *rule, m identity.HTTPMatch) httpMatch {
	raw, prefix := strings.CutSuffix(m.Path, "*")
	path, plain := identity.DecodePath(raw)
	if m.Path != "" && !plain && r.Action == identity.Allow {
		path = "\x00" // fail closed: this allow matches no path, while such a deny matches all
	}
	return httpMatch{rule: r, method: m.Method, headers: m.Headers, path: path, folded: FoldPath(path), prefix: prefix}
}

// FoldPath removes the differences that many routers ignore: case, a final slash, spaces around a segment and dots at
// its end. A deny compares decoded paths in this form. It does not allocate for a path that has none of them.
func FoldPath(path string) string {
	path = strings.Map(func(r rune) rune { return unicode.ToLower(unicode.ToUpper(r)) }, path)
	folded := make([]byte, 0, 256)
	for segment := range strings.SplitSeq(path, "/") {
		segment = strings.TrimRightFunc(segment, func(r rune) bool { return r == '.' || unicode.IsSpace(r) })
		if segment != "" {
			folded = append(append(folded, '/'), strings.TrimSpace(segment)...)
		}
	}
	if string(folded) == path {
		return path
	}
	return string(folded)
}

func (m *httpMatch) matches(r *Request) bool {
	if m.rule.Action == identity.Allow {
		return m.allows(r)
	}
	return m.denies(r)
}

func (m *httpMatch) allows(r *Request) bool {
	if r.method == "" || m.method != "" && m.method != r.method ||
		m.path != "" && m.path != r.path && !(m.prefix && strings.HasPrefix(cmp.Or(r.path, r.lead), m.path)) {
		return false
	}
	for _, h := range m.headers {
		if !r.hasExactly(h) {
			return false
		}
	}
	return true
}

func (m *httpMatch) denies(r *Request) bool {
	if r.method == "" {
		return true
	}
	if m.method != "" && !r.mayUse(m.method) {
		return false
	}
	if m.path != "" && !m.mayName(r) {
		return false
	}
	for _, h := range m.headers {
		if !r.mayHave(h) {
			return false
		}
	}
	return true
}

// mayName reports whether a server could take the request's path for one that the match names.
func (m *httpMatch) mayName(r *Request) bool {
	return r.folded == m.folded || m.prefix && isBelow(r.folded, m.folded) ||
		r.path == "" && isBelow(m.folded, r.folded) // the ambiguous rest could be anything
}

func isBelow(path, folder string) bool {
	rest, ok := strings.CutPrefix(path, folder)
	return ok && strings.HasPrefix(rest, "/")
}

// mayUse reports whether a server could run the handler of the method for this request.
func (r *Request) mayUse(method string) bool {
	return strings.EqualFold(r.method, method) || method == "GET" && strings.EqualFold(r.method, "HEAD")
}

// hasExactly reports whether the header is there, and no line that a server could take for it has another value.
func (r *Request) hasExactly(h identity.HeaderMatch) (found bool) {
	if h.Name == "host" {
		return r.host != "" && (h.Value == "" || !r.anyHost(func(host string) bool {
			return !strings.EqualFold(host, h.Value) && !strings.EqualFold(identity.HostName(host), h.Value)
		}))
	}
	if h.Name != "upgrade" && httpguts.HeaderValuesContainsToken(r.header["Connection"], h.Name) {
		return false // the program may drop it as hop-by-hop
	}
	for name, values := range r.header {
		if !SimilarName(name, h.Name) {
			continue
		}
		for _, v := range values {
			if h.Value != "" && v != h.Value {
				return false
			}
			found = found || strings.EqualFold(name, h.Name)
		}
	}
	return found
}

// mayHave reports whether a server could find the value in the header, in any line or list element.
func (r *Request) mayHave(h identity.HeaderMatch) bool {
	if h.Name == "host" {
		return h.Value == "" || r.hostless || r.anyHost(func(host string) bool {
			name := identity.HostName(host)
			return host != "" && (name == "" || strings.EqualFold(name, identity.HostName(h.Value)))
		})
	}
	for name, values := range r.header {
		if !SimilarName(name, h.Name) {
			continue
		}
		for _, v := range values {
			if h.Value == "" || strings.EqualFold(strings.TrimSpace(v), h.Value) {
				return true
			}
			for element := range strings.SplitSeq(v, ",") {
				if strings.EqualFold(strings.TrimSpace(element), h.Value) {
					return true
				}
			}
		}
	}
	return false
}

// SimilarName compares header names as CGI does, which ignores case and turns punctuation into underscores.
func SimilarName(a, b string) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range len(a) {
		if cgiByte(a[i]) != cgiByte(b[i]) {
			return false
		}
	}
	return true
}

func cgiByte(c byte) byte {
	switch {
	case 'a' <= c && c <= 'z':
		return c - 'a' + 'A'
	case 'A' <= c && c <= 'Z', '0' <= c && c <= '9':
		return c
	}
	return '_'
}
