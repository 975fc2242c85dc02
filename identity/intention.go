package identity

import (
	"cmp"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// Limits of one intention.
const (
	MaxIntentionPorts   = 32
	MaxIntentionHTTP    = 16
	MaxIntentionHeaders = 8    // of one HTTPMatch
	MaxIntentionNote    = 512  // bytes
	MaxIntentionBytes   = 8192 // of its patterns and HTTP matches together
	maxPatternBytes     = 2048 // SPIFFE ID standard, section 2.3
)

// Action is what an intention does to the traffic that it matches.
type Action string

// The actions.
const (
	Allow Action = "allow"
	Deny  Action = "deny"
)

// Intention is a rule about who may call whom. Package intention evaluates it.
type Intention struct {
	ID     string      `json:"id"`
	From   Pattern     `json:"from"`
	To     Pattern     `json:"to"`
	Action Action      `json:"action"`
	Ports  []uint16    `json:"ports,omitempty" absent:"all"` // the program's own, behind the proxy; sorted; empty: all
	HTTP   []HTTPMatch `json:"http,omitempty" absent:"all"`  // any of them; empty: the rule is about whole connections
	// Shadow rules are evaluated and counted, and enforce nothing.
	Shadow    bool      `json:"shadow,omitempty"`
	Note      string    `json:"note,omitempty"`
	ExpiresAt time.Time `json:"expires_at,omitzero"`
	CreatedAt time.Time `json:"created_at,omitzero"`
	ManagedBy string    `json:"managed_by,omitempty"` // see Entry.ManagedBy
	Revision  uint64    `json:"revision,omitempty"`   // of the last change
}

// Expired reports whether the intention has ended at now.
func (r *Intention) Expired(now time.Time) bool {
	return !r.ExpiresAt.IsZero() && !now.Before(r.ExpiresAt)
}

var intentionID = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_-]*$`)

// CheckIntentionID checks an ID that a caller chose. The error wraps ErrInvalid.
func CheckIntentionID(id string) error {
	if len(id) > 64 || !intentionID.MatchString(id) {
		return fmt.Errorf("%w: intention ID %.80q must be 1 to 64 letters, digits, hyphens and underscores, and "+
			"begin with a letter or digit",
			ErrInvalid, id)
	}
	return nil
}

// Pattern is an exact SPIFFE ID, or ends in "/*" and stands for every ID below that path or trust domain.
type Pattern string

// ParsePattern accepts spiffe://td/path, spiffe://td/path/*, spiffe://td/* and spiffe://td. It returns the last two
// in the same form.
func ParsePattern(s string) (Pattern, error) {
	if len(strings.TrimSuffix(s, "/*")) > maxPatternBytes {
		return "", fmt.Errorf("the SPIFFE ID or pattern is too long (%d bytes, the limit is %d)",
			len(s), maxPatternBytes)
	}
	base, below := strings.CutSuffix(s, "/*")
	id, err := spiffeid.FromString(base)
	if err != nil {
		if whole, notID := spiffeid.FromString("spiffe://" + base); notID == nil && whole.Path() != "" &&
			strings.Contains(whole.TrustDomain().Name(), ".") {
			return "", fmt.Errorf("%q: %w. Use the full SPIFFE ID, spiffe://%s", s, err, s)
		}
		return "", fmt.Errorf("%q: %w. Use a SPIFFE ID (spiffe://example.org/web), a prefix that ends in /* "+
			"(spiffe://example.org/ns/shop/*) or a trust domain (spiffe://example.org)", s, err)
	}
	if below || id.Path() == "" {
		return Pattern(id.String() + "/*"), nil
	}
	return Pattern(id.String()), nil
}

// Matches reports whether the pattern covers a SPIFFE ID, or all IDs of another pattern.
func (p Pattern) Matches(id string) bool {
	if prefix, ok := strings.CutSuffix(string(p), "*"); ok {
		return strings.HasPrefix(id, prefix)
	}
	return string(p) == id
}

// PatternsOf returns every pattern that matches a SPIFFE ID, the widest first.
func PatternsOf(id string) (out []Pattern) {
	for i := len("spiffe://"); i < len(id); i++ {
		if id[i] == '/' {
			out = append(out, Pattern(id[:i]+"/*"))
		}
	}
	return append(out, Pattern(id))
}

// HTTPMatch describes requests. All parts that are set must match.
type HTTPMatch struct {
	Method  string        `json:"method,omitempty"`
	Path    string        `json:"path,omitempty"` // exact, or a prefix if it ends in "/*"
	Headers []HeaderMatch `json:"headers,omitempty" absent:"all"`
}

// HeaderMatch requires a header. An empty Value matches any value.
type HeaderMatch struct {
	Name  string `json:"name"` // lower case
	Value string `json:"value,omitempty"`
}

// ParseHTTPMatch reads "METHOD PATH", "METHOD" or "PATH". A star stands for any method.
func ParseHTTPMatch(s string) (m HTTPMatch, err error) {
	switch words := strings.Fields(s); {
	case len(words) == 2:
		m.Method, m.Path = words[0], words[1]
	case len(words) == 1 && words[0][0] == '/':
		m.Path = words[0]
	case len(words) == 1:
		m.Method = words[0]
	default:
		return m, fmt.Errorf("%.80q must be an HTTP method, a path or both, such as 'GET /orders/*'", s)
	}
	return m.normalized()
}

// String returns the method, the path and the headers, for people.
func (m HTTPMatch) String() string {
	s := strings.TrimSpace(cmp.Or(m.Method, "*") + " " + m.Path)
	for _, h := range m.Headers {
		s += " " + h.Name
		if h.Value != "" {
			s += fmt.Sprintf("=%q", h.Value)
		}
	}
	return s
}

var (
	httpMethod    = regexp.MustCompile(`^[A-Z][A-Z_-]{0,23}$`)
	headerName    = regexp.MustCompile(`^[a-z0-9][a-z0-9_.-]*$`)
	percentEscape = regexp.MustCompile(`%[0-9a-fA-F]{2}|%[uU][0-9a-fA-F]{4}`)
)

// Rules are readable by every reader and are sent to workloads, so they must not hold the values of these headers.
var credentialHeaders = []string{"authorization", "cookie"}

// An enforcement point may remove these headers or write them anew, so a rule about one would not hold.
var hopHeaders = []string{
	"connection", "content-length", "http2-settings", "keep-alive", "proxy-authenticate", "proxy-authorization",
	"proxy-connection", "te", "trailer", "transfer-encoding",
}

func (m HTTPMatch) normalized() (HTTPMatch, error) {
	if m.Method = strings.ToUpper(m.Method); m.Method == "*" {
		m.Method = ""
	}
	if m.Method != "" && !httpMethod.MatchString(m.Method) {
		return m, fmt.Errorf("method %.40q must be a single HTTP method such as GET, or * for any method", m.Method)
	}
	if m.Path != "" {
		path, plain := DecodePath(m.Path)
		if !plain {
			return m, fmt.Errorf("path %.80q must start with / and must not contain //, .., ;, %%2f, \\, ? or #",
				m.Path)
		}
		if stars := strings.Count(path, "*"); stars > 1 || stars == 1 && !strings.HasSuffix(m.Path, "/*") {
			return m, fmt.Errorf("path %.80q can have a wildcard (*) only as its whole last segment, as in /orders/*",
				m.Path)
		}
	}
	if len(m.Headers) > MaxIntentionHeaders {
		return m, fmt.Errorf("too many headers (%d, the limit is %d)", len(m.Headers), MaxIntentionHeaders)
	}
	var headers []HeaderMatch
	for _, h := range m.Headers {
		h.Name, h.Value = strings.ToLower(h.Name), strings.TrimSpace(h.Value)
		switch {
		case len(h.Name) > 128 || !headerName.MatchString(h.Name):
			return m, fmt.Errorf("header %.40q must be a valid header name, such as x-tenant", h.Name)
		case !plainText(h.Value):
			return m, fmt.Errorf("the value of header %s has control characters or is not UTF-8", h.Name)
		case slices.Contains(hopHeaders, h.Name):
			return m, fmt.Errorf("header %s cannot be matched, because the proxy changes or removes it. Match "+
				"another header", h.Name)
		case h.Name == "host" && h.Value != "" && HostName(h.Value) == "":
			return m, fmt.Errorf("host %.80q must be a single host name without wildcards, such as db.shop or "+
				"db.shop:8080", h.Value)
		case h.Value != "" && slices.Contains(credentialHeaders, h.Name):
			return m, fmt.Errorf("header %s carries credentials, and intentions are not secret. Omit the value to "+
				"match on the header's presence", h.Name)
		case slices.ContainsFunc(headers, func(o HeaderMatch) bool { return o.Name == h.Name }):
			return m, fmt.Errorf("header %s is given twice. Use a separate HTTP match for each value", h.Name)
		}
		headers = append(headers, h)
	}
	slices.SortFunc(headers, func(a, b HeaderMatch) int { return cmp.Compare(a.Name, b.Name) })
	m.Headers = headers
	return m, nil
}

func plainText(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, unicode.IsControl)
}

// HostName returns the value of a Host header without its port and final dot. It returns "" if servers disagree about
// which host the value names, as with a:1:2 or a,b.
func HostName(host string) string {
	if name, ok := strings.CutSuffix(strings.TrimRight(host, "0123456789"), ":"); ok {
		host = name
	}
	host = strings.TrimSuffix(host, ".")
	inner, signs := host, "-._"
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
		inner, signs = host[1:len(host)-1], ":."
	}
	if strings.HasSuffix(host, ".") || strings.ContainsFunc(inner, func(r rune) bool {
		return (r|0x20 < 'a' || r|0x20 > 'z') && (r < '0' || r > '9') && !strings.ContainsRune(signs, r)
	}) {
		return ""
	}
	return host
}

// DecodePath decodes the path of a rule. It is stricter than DecodeRequestPath, and must stay as it is: members and
// proxies of all releases have to agree on which rules are valid.
func DecodePath(raw string) (path string, plain bool) {
	path, plain = DecodeRequestPath(raw)
	if strings.ContainsAny(path, ";?#") || strings.Contains(path, "..") {
		return "", false
	}
	return path, plain
}

// DecodeRequestPath decodes a URL path as it was sent. plain is false if servers disagree about which resource the path
// names, so that a rule could be evaded by it. It allocates only for a path with an escape.
//
// The result may contain a ? or # that was escaped, and in its last segment such a semicolon. A server that decodes the
// path and then parses it again takes that character for the end.
func DecodeRequestPath(raw string) (path string, plain bool) {
	path = raw
	if strings.Contains(raw, "%") {
		var err error
		if path, err = url.PathUnescape(raw); err != nil ||
			strings.Count(path, "/") != strings.Count(raw, "/") || percentEscape.MatchString(path) {
			return "", false
		}
	}
	if !strings.HasPrefix(path, "/") || !utf8.ValidString(path) || strings.ContainsAny(raw, ";?#") ||
		strings.ContainsFunc(path, func(c rune) bool { return c < ' ' || c == 0x7f || c == '\\' }) ||
		strings.Contains(path, "//") || strings.Contains(path[:strings.LastIndexByte(path, '/')], ";") ||
		strings.Contains(path, "../") { // also after a name: nginx's alias can turn /static../ into a parent
		return "", false
	}
	for segment := range strings.SplitSeq(path[1:], "/") {
		if end := strings.IndexAny(segment, ";?#"); end >= 0 {
			segment = segment[:end]
		}
		if strings.HasSuffix(segment, "..") && !strings.HasSuffix(segment, "...") { // like /static../ above
			return "", false
		}
		// Some servers trim spaces and further dots from a dot segment, and some decode + as a space.
		if segment == "." || strings.Contains(segment, "..") &&
			!strings.ContainsFunc(segment, func(c rune) bool { return c != '.' && c != '+' && !unicode.IsSpace(c) }) {
			return "", false
		}
	}
	return path, true
}

// NormalizeIntention returns the rule in the one form in which it is stored, or all its faults. Its destination must
// lie in td. The error wraps ErrInvalid. The argument's slices are not modified.
func NormalizeIntention(td spiffeid.TrustDomain, r Intention) (Intention, error) {
	var faults []string
	bad := func(format string, args ...any) { faults = append(faults, fmt.Sprintf(format, args...)) }
	var err error
	if r.From, err = ParsePattern(string(r.From)); err != nil {
		bad("from: %v", err)
	}
	if r.To, err = ParsePattern(string(r.To)); err != nil {
		bad("to: %v", err)
	} else if !strings.HasPrefix(string(r.To), td.IDString()+"/") {
		bad("the destination %s is outside trust domain %s. Create this intention in the destination's trust domain",
			r.To, td)
	}
	if r.Action != Allow && r.Action != Deny {
		bad("action %.20q must be allow or deny", r.Action)
	}
	r.Ports = slices.Compact(slices.Sorted(slices.Values(r.Ports)))
	if len(r.Ports) > MaxIntentionPorts || slices.Contains(r.Ports, 0) {
		bad("the list of ports is invalid. There can be at most %d ports, each from 1 to 65535", MaxIntentionPorts)
	}
	if len(r.HTTP) > MaxIntentionHTTP {
		bad("too many HTTP matches (%d, the limit is %d per intention)", len(r.HTTP), MaxIntentionHTTP)
		r.HTTP = nil
	}
	size := len(r.From) + len(r.To)
	var matches []HTTPMatch
	for _, m := range r.HTTP {
		if m, err = m.normalized(); err != nil {
			bad("http: %v", err)
		}
		size += len(m.String())
		matches = append(matches, m)
	}
	slices.SortFunc(matches, compareMatches)
	r.HTTP = slices.CompactFunc(matches, func(a, b HTTPMatch) bool { return compareMatches(a, b) == 0 })
	if size > MaxIntentionBytes {
		bad("the source, destination and HTTP matches are too long together (%d bytes, the limit is %d)",
			size, MaxIntentionBytes)
	}
	if len(r.Note) > MaxIntentionNote || !plainText(r.Note) {
		bad("the note is invalid. It must be one line of UTF-8 text, at most %d bytes long", MaxIntentionNote)
	}
	checkManagedBy(r.ManagedBy, bad)
	if len(faults) > 0 {
		return Intention{}, fmt.Errorf("%w: intention: %s", ErrInvalid, strings.Join(faults, "; "))
	}
	return r, nil
}

func compareMatches(a, b HTTPMatch) int {
	return cmp.Or(cmp.Compare(a.Path, b.Path), cmp.Compare(a.Method, b.Method),
		slices.CompareFunc(a.Headers, b.Headers, func(a, b HeaderMatch) int {
			return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Value, b.Value))
		}))
}

// SameTraffic reports whether two normalized rules name the same sources, destinations, ports and requests.
func (r *Intention) SameTraffic(o *Intention) bool {
	return r.From == o.From && r.To == o.To && slices.Equal(r.Ports, o.Ports) &&
		slices.CompareFunc(r.HTTP, o.HTTP, compareMatches) == 0
}
