// Package rulefile reads a file of intentions, and works out what it changes in the current ones.
//
// The file is YAML or JSON: one rule, a list of rules, or a mapping with the lists "intentions" and "delete". YAML may
// hold several such documents. Parsing is strict, because a rule that loses a misspelled field matches more.
package rulefile

import (
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/parse/yamlfile"
)

const (
	// MaxBytes has room for all the rules that a cluster can hold.
	MaxBytes  = 160 << 20
	maxRules  = 200_000
	maxFaults = yamlfile.DefaultFaults
)

// File is what a file asks for.
type File struct {
	Rules  []Rule // normalized
	Delete []Rule // of which only the ID is set
	// Accept holds the names of the warnings that a rule accepts, by its place.
	Accept map[string][]string
}

// Rule is an intention with the place where it was written.
type Rule struct {
	identity.Intention
	Place string // FILE:LINE:COLUMN
}

// Parse returns the file's content, or its first faults with their places. The error wraps identity.ErrInvalid.
func Parse(td spiffeid.TrustDomain, name string, data []byte) (*File, error) {
	p := &parser{td: td, Reader: &yamlfile.Reader{Name: name, Faults: &yamlfile.Faults{Max: maxFaults}}}
	p.file.Accept = map[string][]string{}
	if p.Documents(data, p.document) {
		p.Add(name, "the file is empty. For no intentions, write \"intentions: []\"")
	}
	if err := p.Err(); err != nil {
		return nil, err
	}
	return &p.file, nil
}

type parser struct {
	td   spiffeid.TrustDomain
	file File
	*yamlfile.Reader
}

func (p *parser) document(n *yaml.Node) {
	switch {
	case n.Kind == yaml.SequenceNode:
		p.List(n, maxRules, p.rule)
	case yamlfile.HasKey(n, "apiVersion"):
		p.Bad(n, "this is a Kubernetes resource, which this command cannot read. Use the format that \"countersign "+
			"intention list -o yaml\" prints")
	case yamlfile.HasKey(n, "from") || yamlfile.HasKey(n, "to"):
		p.rule(n)
	default:
		p.Mapping(n, yamlfile.Fields{
			"intentions": func(n *yaml.Node) { p.List(n, maxRules, p.rule) },
			"delete":     func(n *yaml.Node) { p.List(n, maxRules, p.deletion) },
		})
	}
}

func (p *parser) deletion(n *yaml.Node) {
	p.keep(&p.file.Delete, identity.Intention{ID: p.Word(n)}, n)
}

func (p *parser) keep(list *[]Rule, r identity.Intention, n *yaml.Node) {
	if *list = append(*list, Rule{r, p.Place(n)}); len(*list) > maxRules {
		p.Bad(n, "the file has more than %d intentions, which is the limit", maxRules)
	}
}

// ReadAccept reads the field accept, which any record may have.
func ReadAccept(p *yamlfile.Reader, n *yaml.Node) (names []string) {
	known := WarningNames()
	p.List(n, len(known), func(n *yaml.Node) {
		name := typed.Word(p.Text(n))
		if names = append(names, name); slices.Contains(known, name) {
			return
		}
		advice := "\"countersign diff\" shows the name in brackets after each warning"
		if near := typed.Nearest(name, known); len(near) > 0 {
			advice = "perhaps " + typed.Or(near)
		}
		p.Bad(n, "unknown warning name %.40q (%s)", name, advice)
	})
	return names
}

// WarningNames returns the values of the field accept.
func WarningNames() (names []string) {
	for _, name := range warning.Names() {
		names = append(names, string(name))
	}
	return names
}

// ReadRule reads the fields of one rule, and does not normalize it.
func ReadRule(p *yamlfile.Reader, n *yaml.Node) (r identity.Intention, accept []string) {
	ignore := func(*yaml.Node) {}
	p.Mapping(n, yamlfile.Fields{
		"id":     func(n *yaml.Node) { r.ID = p.Text(n) },
		"from":   func(n *yaml.Node) { r.From = identity.Pattern(p.Word(n)) },
		"to":     func(n *yaml.Node) { r.To = identity.Pattern(p.Word(n)) },
		"action": func(n *yaml.Node) { r.Action = identity.Action(strings.ToLower(p.Word(n))) },
		"ports": func(n *yaml.Node) {
			p.Restriction(n, identity.MaxIntentionPorts, func(n *yaml.Node) {
				r.Ports = append(r.Ports, uint16(p.Number(n, 16, "a port from 1 to 65535")))
			})
		},
		"http": func(n *yaml.Node) {
			p.Restriction(n, identity.MaxIntentionHTTP, func(n *yaml.Node) {
				r.HTTP = append(r.HTTP, readMatch(p, n))
			})
		},
		"shadow":     func(n *yaml.Node) { r.Shadow = p.Bool(n) },
		"note":       func(n *yaml.Node) { r.Note = p.Text(n) },
		"expires_at": func(n *yaml.Node) { r.ExpiresAt = p.Time(n) },
		"managed_by": func(n *yaml.Node) { r.ManagedBy = p.Text(n) },
		"revision":   func(n *yaml.Node) { r.Revision = p.Number(n, 64, "a whole number") },
		"accept":     func(n *yaml.Node) { accept = ReadAccept(p, n) },
		"created_at": ignore, "warnings": ignore, "status": ignore, // the commands print these
		"gains": ignore, "losses": ignore, "named_warnings": ignore,
	})
	return r, accept
}

func (p *parser) rule(n *yaml.Node) {
	before := len(p.Lines)
	r, accept := ReadRule(p.Reader, n)
	if len(p.Lines) > before {
		return
	}
	r, err := identity.NormalizeIntention(p.td, r)
	if err == nil && r.ID != "" {
		err = identity.CheckIntentionID(r.ID)
	}
	if err != nil {
		p.Bad(n, "%s", strings.TrimPrefix(err.Error(), identity.ErrInvalid.Error()+": "))
		return
	}
	if p.keep(&p.file.Rules, r, n); accept != nil {
		p.file.Accept[p.Place(n)] = accept
	}
}

// readMatch reads a mapping, or a text as --http takes it.
func readMatch(p *yamlfile.Reader, n *yaml.Node) (m identity.HTTPMatch) {
	if n.Kind == yaml.ScalarNode {
		m, err := identity.ParseHTTPMatch(p.Text(n))
		if err != nil {
			p.Bad(n, "%v", err)
		}
		return m
	}
	header := func(n *yaml.Node) {
		var h identity.HeaderMatch
		p.Mapping(n, yamlfile.Fields{
			"name":  func(n *yaml.Node) { h.Name = p.Word(n) },
			"value": func(n *yaml.Node) { h.Value = p.Word(n) },
		})
		m.Headers = append(m.Headers, h)
	}
	p.Mapping(n, yamlfile.Fields{
		"method":  func(n *yaml.Node) { m.Method = p.Word(n) },
		"path":    func(n *yaml.Node) { m.Path = p.Word(n) },
		"headers": func(n *yaml.Node) { p.Restriction(n, identity.MaxIntentionHeaders, header) },
	})
	return m
}
