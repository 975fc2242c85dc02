package secretfile

import (
	"bytes"
	"encoding/json"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// export reads one answer of Vault, or an object that maps paths to answers or to their data.
func (p *parser) export(n *yaml.Node) {
	if !p.mapping(n, "the export") {
		return
	}
	if _, isAnswer := dataOf(n); isAnswer {
		if p.Name == "" {
			p.bad(n, "the output of \"vault kv get\" does not include the secret's path. Give one with --name")
			return
		}
		p.named = true
		p.path(n, p.Name, n)
		return
	}
	for key, value := range pairs(n) {
		p.path(key, strings.TrimPrefix(key.Value, "/"), value)
	}
}

// dataOf unwraps a whole answer of Vault, or its field data, which holds data and metadata. It goes by Vault's own
// fields, because a secret may have keys that are called data and metadata.
func dataOf(n *yaml.Node) (data *yaml.Node, isAnswer bool) {
	versioned := func(n *yaml.Node) bool {
		metadata := field(n, "metadata")
		return field(n, "data") != nil && field(metadata, "version") != nil && field(metadata, "created_time") != nil
	}
	switch inner := field(n, "data"); {
	case versioned(n):
		return inner, true
	case versioned(inner):
		return field(inner, "data"), true
	case inner != nil && field(n, "request_id") != nil && field(n, "lease_duration") != nil: // KV version 1
		return inner, true
	}
	return n, false
}

func (p *parser) path(at *yaml.Node, path string, n *yaml.Node) {
	data, isAnswer := dataOf(n)
	if data.Kind != yaml.MappingNode && !(isAnswer && isNull(data)) {
		p.bad(at, "expected the output of \"vault kv get\", or JSON that maps each secret's path to an object with "+
			"its fields. For a single secret, write {\"PATH\": {...}}")
		return
	}
	if isNull(data) { // before the name is checked, because Vault still lists a secret that was deleted for its name
		p.skip(at, prose.Escape(identity.Printable(p.Prefix+path)), "its version is deleted or destroyed in Vault")
		return
	}
	name, ok := p.name(at, path)
	if !ok {
		return
	}
	// An answer of Vault is one secret, whatever its fields are.
	if !isAnswer && !p.Nested && mayBeFolder(data) {
		p.bad(at, "%s has fields that are objects, so it may be a directory in a nested export. Export each secret "+
			"under its full path (docs/secrets/secrets.md#export-secrets-from-vault). If it really is one secret, add "+
			"--accept %s", name, warning.NestedSecret)
		return
	}

	var expires time.Time
	if isAnswer {
		if expires, ok = p.metadata(at, name, n, data); !ok {
			return
		}
	}
	for key, value := range pairs(data) {
		if key.Value == "" || isNull(value) {
			p.note(key, name, "this field is null or has no name, so it cannot be read as NAME#FIELD")
		}
	}
	// Keys are sorted and white space is dropped, so that the same data always gives the same bytes.
	var value bytes.Buffer
	e := json.NewEncoder(&value)
	e.SetEscapeHTML(false)
	if e.Encode(p.plain(data)) != nil {
		p.bad(at, "the data of %s cannot be written as JSON. Check it for values that JSON does not support, and put "+
			"them in quotes", name)
		return
	}
	p.add(at, name, bytes.TrimSuffix(value.Bytes(), []byte("\n")), expires)
}

// mayBeFolder reports whether the objects among a secret's fields may be other secrets, which the policies for their
// own names would no longer cover. In Vault a path can be both a secret and a directory, so a plain field beside them
// proves nothing. Nor does a slash in the path, because an export may nest everything below "kv/shop".
func mayBeFolder(data *yaml.Node) bool {
	for _, value := range pairs(data) {
		if value.Kind == yaml.MappingNode {
			return true
		}
	}
	return false
}

// metadata returns when the version in an answer expires, and whether to import it. It notes what is not kept.
func (p *parser) metadata(at *yaml.Node, name string, answer, data *yaml.Node) (expires time.Time, ok bool) {
	if inner := field(answer, "data"); inner != data {
		answer = inner
	}
	metadata := field(answer, "metadata")
	deletion := field(metadata, "deletion_time")
	if !isNull(deletion) && (deletion.Value != "" || hasEntries(deletion)) {
		if expires.UnmarshalText([]byte(deletion.Value)) != nil {
			p.bad(deletion, "the deletion_time of %s is not a time such as 2030-01-02T03:04:05Z", name)
			return expires, false
		}
		if !expires.IsZero() && time.Until(expires) < time.Second {
			p.skip(at, name, "its deletion_time has passed")
			return expires, false
		}
	}
	if hasEntries(field(metadata, "custom_metadata")) {
		p.note(at, name, "not imported: custom_metadata")
	}
	if version := field(metadata, "version"); version != nil && version.Value != "1" {
		p.note(at, name, "not imported: its version number and earlier versions")
	}
	return expires, true
}

// plain converts a node of the JSON decoder. Numbers keep their digits.
func (p *parser) plain(n *yaml.Node) any {
	switch {
	case n.Kind == yaml.MappingNode:
		object := map[string]any{}
		if p.mapping(n, "the object") {
			for key, value := range pairs(n) {
				object[key.Value] = p.plain(value)
			}
		}
		return object
	case n.Kind == yaml.SequenceNode:
		list := make([]any, len(n.Content))
		for i, item := range n.Content {
			list[i] = p.plain(item)
		}
		return list
	case n.Tag == "!!str":
		return n.Value
	case isNull(n):
		return nil
	}
	return json.RawMessage(n.Value)
}
