package envoyconf

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// RBAC cannot decode or fold, so it decides exactly only about plain requests. Any other request matches every HTTP
// deny and no HTTP allow, except that a path may be ambiguous after the part that a rule looks at.
// Envoy matches an expression against the whole value, and refuses one that is much longer than these.
// \C is any byte.
const (
	plainID      = `spiffe://[a-z0-9._-]+(/[A-Za-z0-9._-]+)+`
	plainMethod  = `[A-Z_-]+`
	plainHost    = `([A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*|\[[0-9A-Fa-f:]+\])(:[0-9]+)?`
	plainSegment = `/(\.?[A-Za-z0-9_~!$&'()*+,=:@-])+`
	plainPath    = `(/|(` + plainSegment + `)+/?)`
	validHost    = `[A-Za-z0-9!$%&'()*+,.:;=_~\[\]-]+`
	// dotlessPath has no dot segment in any encoding, so its plain leading segments can settle a rule.
	dotlessPath = `/([A-Za-z0-9_~!$&'()*+,=:@;/-]|\.[A-Za-z0-9]|%(2[0-46-9A-DFa-df]|[3-7][0-9A-Fa-f]))*(\?[^#]*)?`
	methodQuery = `(?i)\C*[?&;](%\C\C|\C)(m|%[46]d)(e|%[46]5)(t|%[57]4)(h|%[46]8)(o|%[46]f)(d|%[46]4)=\C*`
	// oddHeaderName matches the names that CGI could take for another. A filter before RBAC removes those headers.
	oddHeaderName = `.+[^a-z0-9-].*|[^a-z0-9:].*`
)

// Export says which filter to make of a destination's rules.
type Export struct {
	To   string // a SPIFFE ID
	Port uint16 // the program's
	HTTP bool   // the HTTP filter, not the network filter
	// Kept means that the filter is made again when a rule ends. Otherwise allows with an end are left out.
	Kept bool
}

// object is a JSON object.
type object = map[string]any

// Filter returns the filter's typed_config, and a note on each rule that it treats more strictly than the proxy does.
// It never allows what the rules deny. It holds a list in which the first match decides, and the default is to deny.
func (e Export) Filter(rules []*identity.Intention, now time.Time) (config map[string]any, notes []string) {
	var denies, tcpAllows, httpAllows, pathAllows, httpDenied, pathDenied []object
	for _, r := range rules {
		if r.Shadow || r.Expired(now) || !r.To.Matches(e.To) || len(r.Ports) > 0 && !slices.Contains(r.Ports, e.Port) {
			continue
		}
		note := func(format string, args ...any) {
			notes = append(notes, "intention "+r.ID+": "+fmt.Sprintf(format, args...))
		}
		from, allow := source(r.From), r.Action == identity.Allow
		switch ends := !r.ExpiresAt.IsZero() && !e.Kept; {
		case ends && allow:
			note("left out, because Envoy RBAC cannot enforce its expiry. Use --watch")
			continue
		case ends:
			note("still denies after it expires, because Envoy RBAC cannot enforce an expiry. Use --watch")
		}
		switch {
		case allow && len(r.HTTP) == 0:
			tcpAllows = append(tcpAllows, entry(r.ID, "ALLOW", from))
		case allow && !e.HTTP:
			note("left out, because Envoy's network filter does not see HTTP requests. Use --http")
		case len(r.HTTP) == 0:
			denies = append(denies, entry(r.ID, "DENY", from))
		case !e.HTTP:
			note("denies whole connections, because Envoy's network filter does not see HTTP requests. Use --http")
			denies = append(denies, entry(r.ID, "DENY", from))
		case allow:
			for _, m := range r.HTTP {
				if parts, why := allowed(m); why != "" {
					note("%q is left out, because %s", m, why)
				} else if m.Path == "" {
					httpAllows = append(httpAllows, entry(r.ID, "ALLOW", all(append(parts, from)...)))
				} else {
					pathAllows = append(pathAllows, entry(r.ID, "ALLOW", all(append(parts, from)...)))
				}
			}
		default:
			httpDenied = append(httpDenied, from)
			for _, m := range r.HTTP {
				denies = append(denies, entry(r.ID, "DENY", all(append(denied(m), from)...)))
				if m.Path != "" {
					pathDenied = append(pathDenied, from)
				}
			}
		}
	}
	oddPath := anyOf(all(ambiguousPath(), not(header(":path", regex(dotlessPath)))), overriddenPath())
	list := append([]object{entry("no-spiffe-id", "DENY", not(peer(regex(plainID))))}, denies...)
	if len(httpDenied) > 0 {
		list = append(list, entry("request-not-plain", "DENY", all(anyOf(httpDenied...), oddRequest())))
	}
	if len(pathDenied) > 0 {
		list = append(list, entry("path-not-plain", "DENY", all(anyOf(pathDenied...), oddPath)))
	}
	list = append(list, tcpAllows...)
	if len(httpAllows)+len(pathAllows) > 0 {
		list = append(append(list, entry("request-not-plain", "DENY", oddRequest())), httpAllows...)
	}
	if len(pathAllows) > 0 {
		list = append(append(list, entry("path-not-plain", "DENY", oddPath)), pathAllows...)
	}
	if len(httpDenied)+len(httpAllows)+len(pathAllows) > 0 {
		notes = append(notes,
			"where HTTP intentions apply, requests that have a header such as X-HTTP-Method-Override are denied. "+
				"Where an intention names a path segment, requests that percent-encode that segment are denied")
	}
	config = object{
		"@type":   types + "filters.http.rbac.v3.RBAC",
		"matcher": object{"matcher_list": object{"matchers": list}, "on_no_match": action("no-rule", "DENY")},
	}
	if !e.HTTP {
		config["@type"], config["stat_prefix"] = types+"filters.network.rbac.v3.RBAC", "intentions"
	}
	return config, notes
}

// oddRequest matches a request that the proxy would refuse, or read in more than one way.
func oddRequest() object {
	odd := []object{
		not(header(":method", regex(plainMethod))),
		header(":method", regex(strings.Join(intention.TunnelMethods(), "|"))),
		not(header(":authority", regex(validHost))),
		not(header(":path", regex(`/[!-~]*`))), header(":path", regex(methodQuery)),
		all(present("upgrade"), not(header("upgrade", folded("exact", "websocket")))),
	}
	for _, name := range intention.MethodOverrides() {
		odd = append(odd, present(strings.ToLower(name)))
	}
	return anyOf(odd...)
}

// overriddenPath matches a request whose headers could give it another path.
func overriddenPath() object {
	var ways []object
	for _, name := range intention.PathOverrides() {
		ways = append(ways, present(strings.ToLower(name)))
	}
	for _, name := range append(intention.HostOverrides(), "X-Forwarded-Proto", "X-Forwarded-Port") {
		ways = append(ways, header(strings.ToLower(name), regex(`\C*[/?#\\]\C*`)))
	}
	return anyOf(ways...)
}

// ambiguousPath matches at least the paths that identity.DecodeRequestPath refuses.
func ambiguousPath() object {
	const (
		path  = `[!->@-~]*`
		next  = `%[89ab]\C` // a continuation byte of UTF-8
		query = `(\?[^#]*)?`
	)
	is := func(expression string) object { return header(":path", regex(expression)) }
	return anyOf(
		not(is(`(/([]A-Za-z0-9_~!$&'()*+,=:@.[-]|%[0-9A-Fa-f]{2})+)*/?`+query)),
		is(path+`(?i:%([01]|2[5ef]|3b|5c|7f))\C*`),
		is(path+`\.\.(([/?]|%23|%3[Ff])\C*)?`),
		is(path+`/(\+|%\C\C)*\.[.+]*([/?%]\C*)?`), // perhaps a dot segment
		not(is(`([!-$&->@-~]|(?i:%([2-7]\C|(c[2-9a-f]|d\C|e[1-9abcef]`+next+`|e0%[ab]\C|ed%[89]\C|f0%[9ab]\C`+next+`)`+
			next+`)))*(\?\C*)?`)))
}

// mayFoldTo matches a path that is not plain, unless a plain segment shows that it leads away from the folded one.
func mayFoldTo(path string) object {
	const maxDepth = 4 // keeps the expressions within Envoy's limit
	segments := strings.Split(path, "/")[1:]
	var ways []object
	prefix := "/"
	for i, segment := range segments[:min(len(segments), maxDepth)] {
		nextIsPlain := strings.Repeat(`/[!-.0->@-~]*`, i) + plainSegment + `([/?]\C*)?`
		ways = append(ways, all(header(":path", folded("prefix", prefix)), not(header(":path", regex(nextIsPlain)))))
		prefix += segment + "/"
	}
	ways = append(ways, header(":path", folded("prefix", prefix)))
	return all(not(header(":path", regex(plainPath+`(\?[^#]*)?`))), anyOf(ways...))
}

// allowed returns the conditions under which an allow matches a plain request, or why RBAC cannot tell.
func allowed(m identity.HTTPMatch) (parts []object, why string) {
	if m.Method != "" {
		parts = append(parts, header(":method", object{"exact": m.Method}))
	}
	if m.Path != "" {
		raw, prefix := strings.CutSuffix(m.Path, "*")
		path, _ := identity.DecodePath(raw)
		if plain, _ := regexp.MatchString("^"+plainPath+"$", path); !plain {
			return nil, "Envoy RBAC cannot decode the path"
		}
		if prefix {
			parts = append(parts, header(":path", object{"prefix": path}))
		} else {
			parts = append(parts,
				anyOf(header(":path", object{"exact": path}), header(":path", object{"prefix": path + "?"})))
		}
	}
	for _, h := range m.Headers {
		switch {
		case h.Name == "host" && h.Value == "":
		case h.Name == "host":
			parts = append(parts, host(h.Value), not(oddHost()))
		case h.Name != dashed(h.Name), h.Name == "x-forwarded-client-cert":
			return nil, "the header " + h.Name + " is removed or replaced before Envoy RBAC sees it"
		case strings.Contains(h.Value, ","):
			return nil, "Envoy RBAC cannot tell a comma in a header value from a repeated header"
		case h.Value == "":
			parts = append(parts, present(h.Name))
		default:
			parts = append(parts, header(h.Name, object{"exact": h.Value}))
		}
	}
	return parts, ""
}

// denied returns conditions that hold at least whenever a deny matches a plain request.
func denied(m identity.HTTPMatch) (parts []object) {
	if m.Method == "GET" {
		parts = append(parts, header(":method", regex("GET|HEAD")))
	} else if m.Method != "" {
		parts = append(parts, header(":method", object{"exact": m.Method}))
	}
	if m.Path != "" {
		raw, prefix := strings.CutSuffix(m.Path, "*")
		path, _ := identity.DecodePath(raw)
		path = intention.FoldPath(path)
		is := func(kind, text string) object { return header(":path", folded(kind, text)) }
		spellings := []object{is("exact", path+"/"), is("prefix", path+"/?")}
		if prefix {
			spellings = []object{is("prefix", path+"/")}
		}
		if path != "" {
			spellings = append(spellings, is("exact", path), is("prefix", path+"?"))
		}
		parts = append(parts, anyOf(append(spellings, mayFoldTo(path))...))
	}
	for _, h := range m.Headers {
		switch name := dashed(h.Name); {
		case name == "host" && h.Value == "":
		case name == "host":
			parts = append(parts, anyOf(host(identity.HostName(h.Value)), oddHost()))
		case h.Value == "", strings.ContainsFunc(h.Value, func(r rune) bool { return r > '~' }):
			parts = append(parts, present(name)) // Envoy folds the case of ASCII only
		default:
			parts = append(parts, anyOf(
				header(name, folded("exact", h.Value)),
				all(header(name, folded("contains", h.Value)), header(name, regex(`.*[, ].*`))),
				all(present(name), not(header(name, regex(`[ -~]*`))))))
		}
	}
	return parts
}

func dashed(name string) string { return strings.NewReplacer("_", "-", ".", "-").Replace(name) }

func host(name string) object {
	return anyOf(header(":authority", folded("exact", name)), header(":authority", folded("prefix", name+":")))
}

// oddHost matches a request that servers could take to be for different hosts.
func oddHost() object {
	odd := []object{not(header(":authority", regex(plainHost)))}
	for _, name := range intention.HostOverrides() {
		odd = append(odd, present(strings.ToLower(name)))
	}
	return anyOf(odd...)
}

func source(p identity.Pattern) object {
	if prefix, ok := strings.CutSuffix(string(p), "*"); ok {
		return peer(object{"prefix": prefix})
	}
	return peer(object{"exact": string(p)})
}

// The rest builds xds.type.matcher.v3.Matcher. Unlike RBAC's policies, its inputs join repeated lines by commas in
// every version of Envoy, and its actions carry the rules' IDs into Envoy's logs.

func entry(name, verdict string, when object) object {
	return object{"predicate": when, "on_match": action(name, verdict)}
}

func action(name, verdict string) object {
	return object{"action": object{"name": name, "typed_config": object{
		"@type": "type.googleapis.com/envoy.config.rbac.v3.Action", "name": name, "action": verdict,
	}}}
}

func peer(match object) object {
	return single(object{"@type": types + "matching.common_inputs.ssl.v3.UriSanInput"}, match)
}

func header(name string, match object) object {
	return single(object{
		"@type": "type.googleapis.com/envoy.type.matcher.v3.HttpRequestHeaderMatchInput", "header_name": name,
	}, match)
}

func present(name string) object { return header(name, regex(`\C*`)) }

func single(input, match object) object {
	return object{"single_predicate": object{
		"input": object{"name": "in", "typed_config": input}, "value_match": match,
	}}
}

func regex(s string) object { return object{"safe_regex": object{"google_re2": object{}, "regex": s}} }

func folded(kind, text string) object { return object{kind: text, "ignore_case": true} }

func not(p object) object { return object{"not_matcher": p} }

func all(parts ...object) object { return joined("and_matcher", parts) }

func anyOf(parts ...object) object { return joined("or_matcher", parts) }

func joined(kind string, parts []object) object {
	if len(parts) == 1 { // Envoy wants at least two
		return parts[0]
	}
	return object{kind: object{"predicate": parts}}
}
