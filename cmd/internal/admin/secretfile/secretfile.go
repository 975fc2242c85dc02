// Package secretfile reads the files that "countersign secret import" takes: Kubernetes Secret manifests, and exports
// of Vault's KV version 2.
//
// Its messages give a line and the secret's path. They never pass on a decoder's error or a manifest's invalid key,
// because a value with a stray quote or colon ends up in both.
package secretfile

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/yamlfile"
	"countersign.io/countersign/secrets/secret"
)

// MaxBytes limits a file.
const MaxBytes = 64 << 20

const maxFaults = 20

// Options supply what a file does not say.
type Options struct {
	Prefix    string // of all names; its last slash is optional
	Namespace string // of manifests that name none
	Name      string // of a single answer of Vault, which holds no path
	// Nested says that a secret with objects among its fields is really one secret, and not a folder.
	Nested bool
}

// Secret is a valid name with a value of a valid size.
type Secret struct {
	Name    string
	Value   []byte
	Expires time.Time // zero: never
}

// File is what a file holds.
type File struct {
	Secrets []Secret // sorted by name, without repeats
	Skipped []string // what was left out, where and why
	Notes   []string // what was dropped from the secrets that are imported, or changed in them
}

type parser struct {
	Options
	File
	file   string
	lines  map[string]int // where each name was found
	budget int            // how many more bytes may be looked at; YAML's aliases can multiply a small file
	named  bool           // Options.Name was used
	faults []string
}

// Parse reads a whole file, and reports its first 20 faults at once. The error wraps identity.ErrInvalid.
func Parse(file string, data []byte, opts Options) (*File, error) {
	if opts.Prefix = strings.TrimSuffix(opts.Prefix, "/"); opts.Prefix != "" {
		opts.Prefix += "/"
		if err := secret.CheckPrefix(opts.Prefix); err != nil {
			return nil, fmt.Errorf("--prefix: %w", err)
		}
	}
	documents, isJSON, err := decode(data)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %v", identity.ErrInvalid, file, err)
	}
	p := &parser{Options: opts, file: file, lines: map[string]int{}, budget: 16*len(data) + 1<<20}
	for _, n := range documents {
		p.document(n, isJSON)
	}
	switch {
	case len(p.faults) > 0:
		return nil, fmt.Errorf("%w: nothing was imported:\n%s", identity.ErrInvalid, strings.Join(p.faults, "\n"))
	case len(p.Secrets)+len(p.Skipped) == 0:
		return nil, fmt.Errorf("%w: %s holds no secrets", identity.ErrInvalid, file)
	case opts.Name != "" && !p.named:
		return nil, fmt.Errorf("%w: --name applies only to the output of a single \"vault kv get\", but %s already "+
			"names its secrets. Use --prefix instead", identity.ErrInvalid, file)
	}
	slices.SortFunc(p.Secrets, func(a, b Secret) int { return strings.Compare(a.Name, b.Name) })
	return &p.File, nil
}

func (p *parser) document(n *yaml.Node, isJSON bool) {
	switch {
	case isNull(n):
	case n.Kind == yaml.SequenceNode:
		for _, item := range n.Content {
			p.manifest(item, "")
		}
	case text(field(n, "kind")) != "":
		p.manifests(n)
	case isJSON && n.Kind == yaml.MappingNode:
		p.export(n)
	default:
		p.bad(n, "the document is neither a Kubernetes manifest (it has no kind) nor a Vault export in JSON")
	}
}

func (p *parser) bad(n *yaml.Node, format string, args ...any) {
	if len(p.faults) < maxFaults {
		p.faults = append(p.faults, fmt.Sprintf("%s:%d: ", p.file, n.Line)+fmt.Sprintf(format, args...))
	}
}

func (p *parser) skip(n *yaml.Node, what, why string) {
	p.Skipped = append(p.Skipped, fmt.Sprintf("%s:%d: skipped %s: %s", p.file, n.Line, what, why))
}

func (p *parser) note(n *yaml.Node, name, what string) {
	p.Notes = append(p.Notes, fmt.Sprintf("%s:%d: %s: %s", p.file, n.Line, name, what))
}

// hasEntries reports whether a node, which may be nil, is a mapping or list that is not empty.
func hasEntries(n *yaml.Node) bool { return n != nil && len(n.Content) > 0 }

// spend reports whether the parser may go on after looking at so many more bytes.
func (p *parser) spend(n *yaml.Node, bytes int) bool {
	if p.budget >= 0 && p.budget < bytes {
		p.bad(n, "the YAML aliases expand to too much data. Replace them with their values")
	}
	p.budget -= bytes
	return p.budget >= 0
}

// name returns the full name for a path, or reports why there is none.
func (p *parser) name(n *yaml.Node, path string) (string, bool) {
	name := p.Prefix + path
	switch {
	case secret.CheckName(name) != nil:
		p.bad(n, "%+.300q: the resulting secret name is invalid. Rename or remove this secret. Use at most %d ASCII "+
			"letters, digits, \".\", \"_\" and \"-\", with single slashes between segments, and no segment \".\" or "+
			"\"..\"", path, secret.MaxNameBytes)
	case secret.Reserved(name):
		p.bad(n, "%s: secret names under %s and %s are reserved. Use --prefix to import them elsewhere",
			name, secret.DatabasePrefix, secret.TransitPrefix)
	default:
		return name, true
	}
	return "", false
}

func (p *parser) add(n *yaml.Node, name string, value []byte, expires time.Time) {
	first, repeated := p.lines[name]
	switch {
	case repeated:
		p.bad(n, "%s is also on line %d. Remove one of them", name, first)
	case len(value) == 0:
		p.skip(n, name, "it is empty")
	case len(value) > secret.MaxValueBytes:
		p.bad(n, "%s is too large (%d bytes, the limit is %d). Split it, or remove it from its source",
			name, len(value), secret.MaxValueBytes)
	case len(p.Secrets) == secret.MaxSecrets:
		p.bad(n, "the file has more than %d secrets", secret.MaxSecrets)
	default:
		p.lines[name] = n.Line
		p.Secrets = append(p.Secrets, Secret{name, value, expires})
	}
}

// mapping reports whether a node is a mapping in which every key is text and appears once.
func (p *parser) mapping(n *yaml.Node, what string) bool {
	if n.Kind != yaml.MappingNode {
		p.bad(n, "%s must be a mapping of keys to values", what)
		return false
	}
	all, err := yamlfile.Pairs(n)
	if err != nil {
		p.bad(n, "%s: %v", what, err)
		return false
	}
	seen := map[string]bool{}
	for _, pair := range all {
		switch key := pair.Key; {
		case !p.spend(n, 1+len(key.Value)):
		case key.Kind != yaml.ScalarNode:
			p.bad(key, "%s has a key that is not text, such as an unrendered template. Replace it with plain text",
				what)
		case seen[key.Value]:
			p.bad(key, "%s has a duplicate key on this line. Remove the duplicate", what)
		default:
			seen[key.Value] = true
			continue
		}
		return false
	}
	return true
}
