package intention

import (
	"net/http"
	"net/url"
	"slices"
	"strings"

	"golang.org/x/net/http/httpguts"
)

const headerXFCC = "X-Forwarded-Client-Cert"

var tunnelMethods = []string{"CONNECT", "PRI", "PROXY"}

// TunnelMethods returns the methods after which a program may read the connection as another protocol.
func TunnelMethods() []string { return slices.Clone(tunnelMethods) }

// Normalize turns a client's request into the one that rules decide. Every enforcement point and every explanation
// starts here. It reads Method, RequestURI, Host, ProtoMajor, ContentLength and Header, whose keys must be canonical.
//
// It edits r.Header into the header that the program may receive, and the result refers to that map. A client's
// X-Forwarded-Client-Cert is removed, and replaced by xfcc unless that is empty.
func Normalize(r *http.Request, xfcc string) Request {
	sanitize(r)
	if xfcc != "" {
		r.Header[headerXFCC] = []string{xfcc}
	}
	path, _, _ := strings.Cut(r.RequestURI, "?")
	path = originForm(path)
	methods, paths := appendOverrides([]string{r.Method}, []string{path}, r)
	literal := NewRequest(r.Method, path, r.Host, r.Header)
	literal.hostless = r.Host == ""
	switch _, badEscape := url.PathUnescape(path); {
	case spelledLike(r.Method, tunnelMethods...):
		literal.refusal = ReasonTunnel
	case !strings.HasPrefix(path, "/") && (path != "*" || r.Method != http.MethodOptions), badEscape != nil,
		strings.ContainsFunc(r.RequestURI, func(c rune) bool { return c <= ' ' || c == 0x7f }),
		!httpguts.ValidHeaderFieldName(r.Method),
		// Clients of a Unix socket send its path. Rules take such a host for an unknown one.
		!httpguts.ValidHostHeader(strings.ReplaceAll(r.Host, "/", "")),
		len(methods)*len(paths) > maxReadings:
		literal.refusal = ReasonMalformed
	default:
		var overrides []Request
		for i, path := range paths {
			reading := literal // the readings of one path share its memory
			if i > 0 {
				reading = NewRequest(r.Method, path, r.Host, r.Header)
				reading.hostless = literal.hostless
			}
			for j, method := range methods {
				if reading.method = method; i+j > 0 {
					overrides = append(overrides, reading)
				}
			}
		}
		literal.overrides = overrides
	}
	return literal
}

// sanitize removes the headers with which a client could forge a name, or get a request past the rules.
func sanitize(r *http.Request) {
	h := r.Header
	// After any other upgrade, such as h2c, requests could pass unseen.
	webSocket := len(h["Upgrade"]) == 1 && spelledLike(h["Upgrade"][0], "websocket") && r.Method == http.MethodGet &&
		r.ProtoMajor == 1 && r.ContentLength == 0 && httpguts.HeaderValuesContainsToken(h["Connection"], "upgrade")
	withheld := func(name string) bool {
		return spelledLike(name, headerXFCC, "Transfer-Encoding", "Content-Length", "Trailer", "Http2-Settings") ||
			!webSocket && spelledLike(name, "Upgrade")
	}
	for name := range h {
		if name != "Content-Length" && withheld(name) {
			delete(h, name)
		}
	}
	// A program that is itself a proxy drops the headers that Connection names (RFC 9110, section 7.6.1).
	lines := h["Connection"]
	delete(h, "Connection")
	for _, line := range lines {
		options := slices.DeleteFunc(strings.Split(line, ","), func(option string) bool {
			option = strings.TrimSpace(option)
			return withheld(option) || spelledLike(option, "Host")
		})
		if len(options) > 0 {
			h["Connection"] = append(h["Connection"], strings.Trim(strings.Join(options, ","), " \t"))
		}
	}
}

// originForm removes the scheme and the host from a target in absolute form.
func originForm(target string) string {
	if scheme, rest, ok := strings.Cut(target, "://"); ok && spelledLike(scheme, "http", "https", "ws", "wss", "ftp") {
		_, path, _ := strings.Cut(rest, "/")
		return "/" + path
	}
	return target
}

func spelledLike(name string, others ...string) bool {
	return slices.ContainsFunc(others, func(other string) bool { return SimilarName(name, other) })
}
