package proxy

import (
	"cmp"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"golang.org/x/net/http/httpguts"

	"countersign.io/countersign/intention"
)

const (
	headerXFCC  = "X-Forwarded-Client-Cert"
	maxReadings = 8
)

var (
	// ReverseProxy removes these, so the rules must not see them either (RFC 9110, section 7.6.1).
	hopByHop = []string{
		"Connection", "Proxy-Connection", "Keep-Alive", "Proxy-Authenticate", "Proxy-Authorization", "Te", "Trailer",
		"Transfer-Encoding", "Upgrade", "Http2-Settings",
	}
	// Some frameworks take the method or the path from these.
	methodOverrides = []string{"X-Http-Method-Override", "X-Http-Method", "X-Method-Override"}
	pathOverrides   = []string{"X-Original-Url", "X-Rewrite-Url"}
	// After one of these methods, a program may read what follows as another protocol.
	tunnelMethods = []string{"CONNECT", "PRI", "PROXY"}
)

// head is the head of a request as the program will receive it.
type head struct {
	method, host string
	path, query  string // as they were sent
	hasQuery     bool
	refused      string // a reason that no rule can overrule
	// readings are the requests that a program could take this one for. The rules must allow all of them.
	readings []intention.Request
}

// newHead edits the request's header into the one that is forwarded. If xfcc is set, it replaces the client's.
func newHead(r *http.Request, target string, xfcc []string) head {
	h := head{method: r.Method, host: cmp.Or(r.Host, target)}
	h.path, h.query, h.hasQuery = strings.Cut(r.RequestURI, "?")
	h.path = originForm(h.path)
	removeHopByHop(r)
	methods, paths := []string{h.method}, []string{h.path}
	for name, values := range r.Header {
		switch {
		case spelledLike(name, headerXFCC, "Transfer-Encoding"),
			name != "Content-Length" && spelledLike(name, "Content-Length"):
			delete(r.Header, name)
		case spelledLike(name, methodOverrides...):
			methods = appendMethods(methods, values...)
		case spelledLike(name, pathOverrides...):
			for _, v := range values {
				path, _, _ := strings.Cut(v, "?")
				paths = append(paths, originForm(path))
			}
		}
	}
	for pair := range strings.FieldsFuncSeq(h.query, func(r rune) bool { return r == '&' || r == ';' }) {
		name, value, _ := strings.Cut(pair, "=")
		if name, _ = url.QueryUnescape(name); spelledLike(name, "_method") {
			value, _ = url.QueryUnescape(value)
			methods = appendMethods(methods, value)
		}
	}
	if xfcc != nil {
		r.Header[headerXFCC] = xfcc
	}
	switch {
	case spelledLike(h.method, tunnelMethods...):
		h.refused = reasonTunnel
	case !strings.HasPrefix(h.path, "/") && (h.path != "*" || h.method != http.MethodOptions),
		strings.Contains(r.RequestURI, " "), !httpguts.ValidHeaderFieldName(h.method),
		// Package http would change such a host on its way out.
		!httpguts.ValidHostHeader(h.host), strings.Contains(h.host, "%"),
		len(methods)*len(paths) > maxReadings:
		h.refused = reasonMalformed
	default:
		for _, method := range methods {
			for _, path := range paths {
				h.readings = append(h.readings, intention.NewRequest(method, path, h.host, r.Header))
			}
		}
	}
	return h
}

func appendMethods(methods []string, values ...string) []string {
	for _, v := range values {
		for m := range strings.SplitSeq(v, ",") {
			m = strings.ToUpper(strings.TrimSpace(m))
			if m != "" && len(methods) <= maxReadings && !slices.Contains(methods, m) {
				methods = append(methods, m)
			}
		}
	}
	return methods
}

// originForm removes the scheme and the host from a target in absolute form.
func originForm(target string) string {
	if scheme, rest, ok := strings.Cut(target, "://"); ok && spelledLike(scheme, "http", "https") {
		_, path, _ := strings.Cut(rest, "/")
		return "/" + path
	}
	return target
}

// removeHopByHop keeps only the upgrade to WebSocket. After any other, such as h2c, requests could pass unseen.
func removeHopByHop(r *http.Request) {
	h := r.Header
	trailers := httpguts.HeaderValuesContainsToken(h["Te"], "trailers")
	webSocket := httpguts.HeaderValuesContainsToken(h["Connection"], "upgrade") && r.Method == http.MethodGet &&
		r.ProtoMajor == 1 && r.ContentLength == 0 && spelledLike(h.Get("Upgrade"), "websocket")
	for _, line := range h["Connection"] {
		for name := range strings.SplitSeq(line, ",") {
			h.Del(strings.TrimSpace(name))
		}
	}
	for name := range h {
		if slices.Contains(hopByHop, name) {
			delete(h, name)
		}
	}
	if trailers {
		h["Te"] = []string{"trailers"}
	}
	if webSocket {
		h["Connection"], h["Upgrade"] = []string{"Upgrade"}, []string{"websocket"}
	}
}

// spelledLike compares names as CGI does, which ignores case and treats all punctuation alike.
func spelledLike(name string, others ...string) bool {
	return slices.ContainsFunc(others, func(other string) bool { return intention.SimilarName(name, other) })
}

// decide returns the first denial of any reading, or else the decision about the literal one.
func (h *head) decide(by func(*state, *intention.Request, time.Time) intention.Decision, s *state,
	now time.Time) intention.Decision {
	literal := refusal(h.refused)
	for i := range h.readings {
		if d := by(s, &h.readings[i], now); d.Verdict != intention.Allowed {
			return d
		} else if i == 0 {
			literal = d
		}
	}
	return literal
}

// setURL makes package http send the path and the query byte for byte.
func (h *head) setURL(u *url.URL, target string) {
	*u = url.URL{
		Scheme: "http", Host: target, Path: u.Path, RawPath: u.RawPath, RawQuery: h.query, ForceQuery: h.hasQuery,
	}
	if !strings.HasPrefix(h.path, "//") { // as Opaque, that would name a host
		u.Opaque = h.path
	}
}
