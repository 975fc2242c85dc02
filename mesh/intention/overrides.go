package intention

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// Servers and frameworks believe these headers if they come from loopback, which is where a proxy calls from. Names are
// compared by SimilarName. Headers that only describe another request, as X-Forwarded-Uri does for an authentication
// service, select no handler and are not here.
var (
	// Rack, Symfony, Laravel, ASP.NET, OData, Express's method-override, grpc-gateway.
	methodOverrides = []string{"X-Http-Method-Override", "X-Http-Method", "X-Method-Override"}
	// These replace the path: IIS's two in Symfony, Laminas and Yii, one that gunicorn accepts, and two of Next.js.
	pathOverrides = []string{"X-Original-Url", "X-Rewrite-Url", "Path-Info", "X-Matched-Path", "X-Invoke-Path"}
	// These are cut off the path: by gunicorn, mod_wsgi, Plack, and middleware for WSGI and ASGI.
	prefixOverrides = []string{
		scriptName, "X-Script-Name", "X-Forwarded-Script-Name", "X-Forwarded-Prefix", "X-Traversal-Path",
	}
	// The first two nearly everywhere, and the others in Jetty, Vert.x, Ktor, mod_wsgi and Yii.
	hostOverrides = []string{forwardedHost, forwarded, forwardedServer, "X-Host", "X-Original-Host"}
	// Some frameworks join these, the host and the path into a URL, and route by what they parse from that.
	urlParts = []string{"X-Forwarded-Proto", "X-Forwarded-Port"}
)

const (
	scriptName      = "Script-Name"
	forwarded       = "Forwarded"
	forwardedHost   = "X-Forwarded-Host"
	forwardedServer = "X-Forwarded-Server"

	maxReadings = 8
	anyPath     = "" // the reading of a request whose path cannot be told; it is ambiguous
)

// MethodOverrides returns the headers from which some frameworks take a request's method.
func MethodOverrides() []string { return slices.Clone(methodOverrides) }

// PathOverrides returns the headers from which some frameworks take a request's path, or a prefix to cut off it.
func PathOverrides() []string { return slices.Concat(pathOverrides, prefixOverrides) }

// HostOverrides returns the headers from which some frameworks take a request's host.
func HostOverrides() []string { return slices.Clone(hostOverrides) }

// appendOverrides adds the methods and paths that a framework could use in place of the request's own.
func appendOverrides(methods, paths []string, r *http.Request) (_, _ []string) {
	target, query, _ := strings.Cut(r.RequestURI, "?")
	var prefixes []string
	unknown := endsAuthority(r.Host)
	for name, values := range r.Header {
		switch {
		case spelledLike(name, methodOverrides...):
			methods = appendMethods(methods, values...)
		case spelledLike(name, pathOverrides...):
			for _, v := range values {
				path, _, _ := strings.Cut(v, "?")
				paths = append(paths, originForm(path))
			}
		case spelledLike(name, prefixOverrides...):
			for _, v := range values {
				prefixes = appendPrefixes(prefixes, v)
				unknown = unknown || len(prefixes) > maxReadings || cutsAnywhere(name, v, target, paths[0])
			}
		case spelledLike(name, hostOverrides...), spelledLike(name, urlParts...):
			unknown = unknown || slices.ContainsFunc(values, endsAuthority)
		}
	}
	if unknown {
		paths = append(paths, anyPath)
	} else {
		paths = appendShortened(paths, prefixes)
	}
	for pair := range strings.FieldsFuncSeq(query, func(r rune) bool { return r == '&' || r == ';' }) {
		name, value, _ := strings.Cut(pair, "=")
		if name, _ = url.QueryUnescape(name); spelledLike(name, "_method") {
			value, _ = url.QueryUnescape(value)
			methods = appendMethods(methods, value)
		}
	}
	// The order of a map must not choose the rule that a decision names.
	slices.Sort(methods[1:])
	slices.Sort(paths[1:])
	return methods, paths
}

// endsAuthority reports whether a URL that is made with this text before its path has another path.
func endsAuthority(text string) bool { return strings.ContainsAny(text, `/?#\`) }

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

// appendPrefixes adds the elements of a list. It adds empty ones too, so that the limit bounds the work for any header.
func appendPrefixes(prefixes []string, list string) []string {
	for prefix := range strings.SplitSeq(list, ",") {
		if len(prefixes) > maxReadings {
			break
		}
		prefixes = append(prefixes, strings.Trim(prefix, " \t"))
	}
	return prefixes
}

// cutsAnywhere reports whether servers differ in where a prefix header cuts the path. They decode and trim its value in
// different ways, and older releases of gunicorn cut where the value first occurs.
func cutsAnywhere(name, value, target, path string) bool {
	if i := strings.IndexFunc(value, func(c rune) bool { return c < ' ' || c > '~' || c == '%' }); i >= 0 {
		// Every reading of the value has the plain text with which it begins, unless it may be a list.
		plain := strings.ToLower(strings.Trim(value[:i], "/ "))
		return strings.Contains(loose(target), plain) || strings.Contains(strings.ToLower(target), plain) ||
			strings.ContainsAny(loose(value), ",%")
	}
	searched := SimilarName(name, scriptName) || !strings.HasPrefix(value, "/")
	return searched && !strings.HasPrefix(path, value) && strings.Contains(loose(target), loose(value))
}

// appendShortened adds what is left of each path without a prefix. A server and its middleware may each cut one off.
func appendShortened(paths, prefixes []string) []string {
	for i := 0; i < len(paths) && len(paths) <= maxReadings; i++ {
		for _, prefix := range prefixes {
			prefix = strings.TrimRight(prefix, "/")
			rest, cut := strings.CutPrefix(paths[i], prefix)
			switch {
			case !strings.HasPrefix(loose(paths[i]), loose(prefix)):
				continue
			case !cut, strings.HasPrefix(strings.TrimLeft(loose(rest), "/ "), ","): // the list may be one prefix
				rest = anyPath
			default:
				rest = "/" + strings.TrimPrefix(rest, "/")
			}
			if !slices.Contains(paths, rest) {
				paths = append(paths, rest)
			}
		}
	}
	return paths
}

// loose returns the text as a server sees it that decodes, and ignores case.
func loose(s string) string { return strings.ToLower(unescape(s)) }

// anyHost reports whether f accepts one of the hosts that a server could take the request to be for.
func (r *Request) anyHost(f func(host string) bool) bool {
	// Proxies put their own name into X-Forwarded-Server, and servers use it only if X-Forwarded-Host is missing.
	named := len(r.header[forwardedHost]) > 0 && r.header[forwardedHost][0] != ""
	for name, values := range r.header {
		if !spelledLike(name, hostOverrides...) || named && SimilarName(name, forwardedServer) {
			continue
		}
		bare := !SimilarName(name, forwarded)
		for _, v := range values {
			for element := range strings.FieldsFuncSeq(v, func(r rune) bool { return r == ',' || r == ';' }) {
				key, value, _ := strings.Cut(element, "=")
				if bare && f(strings.TrimSpace(element)) ||
					strings.EqualFold(strings.TrimSpace(key), "host") && f(strings.Trim(value, `" `)) {
					return true
				}
			}
		}
	}
	return f(r.host)
}
