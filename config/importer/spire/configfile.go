package spire

import (
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"regexp"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/internal/parse/hclfile"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/parse/yamlfile"
)

// yamlSection recognises YAML that has no file name, such as on standard input.
var yamlSection = regexp.MustCompile(`(?m)^(server|agent):`)

// readConfig parses a file in any of SPIRE's three formats, which have the same keys.
func readConfig(name string, data []byte) (hclfile.Block, error) {
	data, err := textfile.Decode(data)
	if err != nil {
		return nil, err
	}
	if ext := path.Ext(name); ext == ".yaml" || ext == ".yml" || yamlSection.Match(data) {
		if data, err = yamlToJSON(data); err != nil {
			return nil, err
		}
	}
	return hclfile.Parse(data)
}

// yamlToJSON does not pass on the parser's messages, because they may quote a password.
func yamlToJSON(data []byte) ([]byte, error) {
	data, err := yamlfile.Decode(data)
	if err != nil {
		return nil, err
	}

	top := map[string]any{}
	for doc, mistake := range yamlfile.Documents(data) {
		if mistake != nil {
			return nil, fmt.Errorf("line %d is not valid YAML. Check its indentation and quotes", max(mistake.Line, 1))
		}
		if len(top) > 0 {
			return nil, fmt.Errorf("line %d begins a second YAML document, but SPIRE reads only one", doc.Line)
		}
		keepText(doc)
		if doc.Decode(&top) != nil {
			return nil, errors.New("the YAML is not a set of sections with unique keys. Check for a repeated key")
		}
	}
	return json.Marshal(top)
}

// keepText marks every value as a string, so that a name such as 1.10 does not become the number 1.1.
func keepText(n *yaml.Node) {
	if n.Kind == yaml.ScalarNode && n.Tag != "!!null" && n.Tag != "!!merge" {
		n.Tag = "!!str"
	}
	for _, child := range n.Content {
		keepText(child)
	}
}
