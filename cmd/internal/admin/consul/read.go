package consul

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/internal/parse/hclfile"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/parse/yamlfile"
)

// entry is a service-intentions configuration entry, or a ServiceIntentions resource.
type entry struct {
	file                       string
	name, namespace, partition string // of the destination
	kubeNamespace              string // of the resource
	jwt                        bool   // requests need a token
	sources                    []source
}

type source struct {
	name, namespace, partition, peer, samenessGroup string
	description                                     string
	allow                                           bool // without permissions
	permissions                                     []permission
}

// hclKind finds the setting that every entry in HCL has.
var hclKind = regexp.MustCompile(`(?mi)^\s*"?kind"?\s*=`)

// read returns the intentions of a file, and skips its other resources and entries. Any fault fails the whole file,
// because the part that cannot be read may be a deny.
func read(f File) (entries []*entry, err error) {
	documents, err := parse(f)
	if err != nil {
		return nil, err
	}
	for _, document := range documents {
		value, err := fold(document)
		if err != nil {
			return nil, importer.Invalid("%s: %v", f.Name, err)
		}
		top := importer.NewSection(hclfile.Block{"": value})
		for _, s := range top.Sections("") {
			entries = append(entries, readDocument(s)...)
		}
		if err := top.Err(); err != nil {
			return nil, importer.Invalid("%s: %s", f.Name, strings.TrimPrefix(err.Error(), ": "))
		}
	}
	for _, e := range entries {
		e.file = f.Name
	}
	return entries, nil
}

func parse(f File) (documents []any, err error) {
	text, err := textfile.Decode(f.Data)
	if err != nil {
		return nil, importer.Invalid("%s: %v", f.Name, err)
	}
	if hclKind.Match(text) {
		block, err := hclfile.ParseUnique(text)
		if err != nil {
			return nil, importer.Invalid("%s: %v (an HCL file must contain exactly one Consul config entry)",
				f.Name, err)
		}
		return []any{block}, nil
	}
	r := &yamlfile.Reader{Name: f.Name, Faults: &yamlfile.Faults{}}
	if r.Documents(text, func(n *yaml.Node) {
		var document any
		if err := n.Decode(&document); err != nil {
			r.Bad(n, "%.200s", strings.Join(strings.Fields(err.Error()), " "))
		}
		documents = append(documents, document)
	}) {
		r.Add(f.Name, "the file is empty")
	}
	return documents, r.Err()
}

// fold gives the keys one spelling, because Consul takes PathExact, pathExact and path_exact.
func fold(value any) (any, error) {
	switch v := value.(type) {
	case hclfile.Block:
		return fold(map[string]any(v))
	case map[string]any:
		block := hclfile.Block{}
		for key, item := range v {
			key = strings.ReplaceAll(strings.ToLower(key), "_", "")
			if key == "meta" || key == "legacymeta" || key == "data" || key == "labels" || key == "annotations" {
				continue // the keys below these are free text
			}
			if _, twice := block[key]; twice {
				return nil, fmt.Errorf("%.40q is set twice in one block", key)
			}
			var err error
			if block[key], err = fold(item); err != nil {
				return nil, err
			}
		}
		return block, nil
	case []any:
		list := make([]any, len(v))
		for i := range v {
			var err error
			if list[i], err = fold(v[i]); err != nil {
				return nil, err
			}
		}
		return list, nil
	case map[any]any:
		return errors.ErrUnsupported, nil // no getter accepts it, but another kind of resource may have it
	case nil, string, hclfile.Word:
		return v, nil
	}
	return hclfile.Word(fmt.Sprint(value)), nil
}

func readDocument(s importer.Section) (entries []*entry) {
	e := &entry{}
	switch kind := s.Text("kind"); strings.ToLower(kind) {
	case "list", "serviceintentionslist":
		for _, item := range s.Sections("items") {
			entries = append(entries, readDocument(item)...)
		}
		return entries
	case "serviceintentions":
		e.kubeNamespace = s.Section("metadata").Text("namespace")
		s = s.Section("spec")
		destination := s.Section("destination")
		e.name, e.namespace = destination.Text("name"), destination.Text("namespace")
		refuseRest(destination)
	case "service-intentions":
		e.name, e.namespace, e.partition = s.Text("name"), s.Text("namespace"), s.Text("partition")
		s.Skip("createindex", "modifyindex", "hash")
	case "":
		s.Fail("kind", "the field is missing (expected ServiceIntentions or service-intentions)")
		return nil
	default:
		if s.Has("sources") || strings.Contains(strings.ToLower(kind), "intention") {
			s.Fail("kind", "%.40q: expected ServiceIntentions or service-intentions", kind)
		}
		return nil
	}
	if e.name == "" {
		s.Fail("name", "the destination's name is missing")
	}
	s.Path = fmt.Sprintf("%.80s", e.name)
	e.jwt = len(s.Section("jwt").Keys()) > 0
	for _, item := range s.Sections("sources") {
		e.sources = append(e.sources, readSource(item))
	}
	if refuseRest(s); len(e.sources) == 0 {
		s.Fail("sources", "no sources are listed. Check whether the file is cut off")
	}
	return []*entry{e}
}

// refuseRest fails for an unknown field, which might restrict what the known ones allow.
func refuseRest(s importer.Section) {
	for _, key := range s.Keys() {
		s.Fail(key, "unknown field")
	}
}

func readAction(s importer.Section) (allow bool) {
	action := s.Text("action")
	if action != "allow" && action != "deny" {
		s.Fail("action", "%.40q: expected allow or deny", action)
	}
	return action == "allow"
}

func readSource(s importer.Section) source {
	src := source{
		name: s.Text("name"), namespace: s.Text("namespace"), partition: s.Text("partition"), peer: s.Text("peer"),
		samenessGroup: s.Text("samenessgroup"), description: s.Text("description"),
	}
	s.Skip("precedence", "type", "legacyid", "legacycreatetime", "legacyupdatetime")
	for _, p := range s.Sections("permissions") {
		src.permissions = append(src.permissions, readPermission(p)...)
	}
	switch {
	case src.name == "":
		s.Fail("name", "the source's name is missing")
	case len(src.permissions) > maxPermissions:
		s.Fail("permissions", "more than %d permissions (each method counts as one)", maxPermissions)
	case len(src.permissions) == 0:
		src.allow = readAction(s)
	case s.Text("action") != "":
		s.Fail("action", "a source cannot have both an action and permissions")
	}
	refuseRest(s)
	return src
}

// readPermission returns a permission for each method.
func readPermission(s importer.Section) (list []permission) {
	p := permission{allow: readAction(s), requests: requests{path: "/", prefix: true, headers: map[string]string{}}}
	if len(s.Section("jwt").Keys()) > 0 {
		p.unknown = "a JWT"
	}
	http := s.Section("http")
	exact, prefix, regex := http.Text("pathexact"), http.Text("pathprefix"), http.Text("pathregex")
	methods, headers := http.Texts("methods"), http.Sections("header")
	switch path := exact + prefix; {
	case exact != "" && prefix != "" || path != "" && regex != "":
		http.Fail("", "expected only one of PathExact, PathPrefix and PathRegex")
	case path != "" && path[0] != '/':
		http.Fail("", "a path must begin with /")
	case path != "":
		p.path, p.prefix = path, prefix != ""
	case regex != "":
		p.unknown = "a regular expression"
	case len(methods) == 0 && len(headers) == 0 && p.unknown == "":
		http.Fail("", "the HTTP match is empty. Add a path, methods or headers")
	}
	for _, h := range headers {
		name, value, present := strings.ToLower(h.Text("name")), h.Text("exact"), h.Bool("present")
		other := h.Text("prefix")+h.Text("suffix")+h.Text("contains")+h.Text("regex") != ""
		invert, anyCase := h.Bool("invert"), h.Bool("ignorecase")
		if name == "" || !other && !present && value == "" {
			h.Fail("", "a header match needs a name and a condition")
		}
		// Our rules compare a host without its case and port.
		if _, twice := p.headers[name]; twice || other || invert || anyCase || name == "host" {
			p.unknown = cmp.Or(p.unknown, fmt.Sprintf("the condition on the header %.80s", name))
		} else {
			p.headers[name] = value
		}
		refuseRest(h)
	}
	refuseRest(http)
	refuseRest(s)
	if len(methods) == 0 {
		return []permission{p}
	}
	for _, method := range methods {
		if p.method = strings.ToUpper(method); !httpMethod.MatchString(p.method) {
			http.Fail("methods", "%.40q: expected a method such as GET", method)
		}
		list = append(list, p)
	}
	return list
}

var httpMethod = regexp.MustCompile(`^[A-Z]+$`)
