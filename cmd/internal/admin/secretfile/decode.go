package secretfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/parse/yamlfile"
)

const maxDepth = 100

// decode returns a file's documents. JSON has its own decoder, because YAML's differs in escapes and long keys.
func decode(data []byte) (documents []*yaml.Node, isJSON bool, err error) {
	if data, err = textfile.Decode(data); err != nil {
		return nil, false, fmt.Errorf("the file is not text in UTF-8 or UTF-16: %w", err)
	}
	if !utf8.Valid(data) {
		return nil, false, errors.New("the file is not text in UTF-8 or UTF-16. Convert it to UTF-8")
	}
	if err := yamlfile.CheckDensity(data); err != nil {
		return nil, false, err
	}
	if start := bytes.TrimSpace(data); len(start) == 0 || start[0] != '{' && start[0] != '[' {
		documents, err = decodeYAML(data)
		return documents, false, err
	}
	if documents, err = decodeJSON(data); err == nil {
		return documents, true, nil
	}
	// Manifests in YAML's flow style begin with a brace too.
	if flow, _ := decodeYAML(data); len(flow) > 0 && text(field(flow[0], "kind")) != "" {
		return flow, false, nil
	}
	return nil, false, err
}

func decodeYAML(data []byte) (documents []*yaml.Node, err error) {
	for doc, mistake := range yamlfile.Documents(data) {
		if mistake != nil { // its text may quote a value
			where := fmt.Sprint("document ", len(documents)+1)
			if mistake.Line > 0 {
				where = fmt.Sprint("near line ", mistake.Line)
			}
			return nil, fmt.Errorf("%s: the file is not valid YAML. Check the indentation, and quote the values", where)
		}
		documents = append(documents, doc.Content...)
	}
	return documents, nil
}

// jsonDecoder makes nodes of JSON, so that both formats have lines and keep repeated keys.
type jsonDecoder struct {
	*json.Decoder
	data    []byte
	line    int
	counted int64 // the offset up to which lines were counted
}

func decodeJSON(data []byte) (documents []*yaml.Node, err error) {
	d := &jsonDecoder{Decoder: json.NewDecoder(bytes.NewReader(data)), data: data, line: 1}
	d.UseNumber()
	for len(bytes.TrimLeft(data[d.InputOffset():], " \t\r\n")) > 0 {
		n, err := d.node(0)
		if err != nil {
			return nil, fmt.Errorf("near line %d: the file is not valid JSON. It may be cut off or nested too deeply",
				d.line)
		}
		documents = append(documents, n)
	}
	return documents, nil
}

func (d *jsonDecoder) node(depth int) (*yaml.Node, error) {
	token, err := d.Token()
	d.line += bytes.Count(d.data[d.counted:d.InputOffset()], []byte("\n"))
	d.counted = d.InputOffset()
	if err != nil || depth > maxDepth {
		return nil, errors.New("not JSON")
	}
	n := &yaml.Node{Kind: yaml.ScalarNode, Line: d.line}
	switch token := token.(type) {
	case string:
		n.Tag, n.Value = "!!str", token
	case json.Number:
		n.Tag, n.Value = "!!float", token.String()
	case bool:
		n.Tag, n.Value = "!!bool", fmt.Sprint(token)
	case nil:
		n.Tag = "!!null"
	case json.Delim:
		if n.Kind = yaml.SequenceNode; token == '{' {
			n.Kind = yaml.MappingNode
		}
		for d.More() {
			child, err := d.node(depth + 1)
			if err != nil {
				return nil, err
			}
			n.Content = append(n.Content, child)
		}
		_, err = d.Token()
	}
	return n, err
}

// pairs yields the keys and values of a mapping, and nothing for any other node.
func pairs(n *yaml.Node) iter.Seq2[*yaml.Node, *yaml.Node] {
	return func(yield func(key, value *yaml.Node) bool) {
		all, _ := yamlfile.Pairs(n) // parser.mapping reports the error
		for _, p := range all {
			if !yield(p.Key, p.Value) {
				return
			}
		}
	}
}

// field returns nil if there is no such field.
func field(n *yaml.Node, name string) *yaml.Node {
	for key, value := range pairs(n) {
		if key.Value == name {
			return value
		}
	}
	return nil
}

func isNull(n *yaml.Node) bool { return n == nil || n.Tag == "!!null" }

func text(n *yaml.Node) string {
	if isNull(n) {
		return ""
	}
	return n.Value
}
