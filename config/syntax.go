package config

import (
	"cmp"
	"reflect"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/internal/parse/yamlfile"
)

// parse returns the file's text and its one mapping, or the one fault that keeps it from being read.
func parse(data []byte) (string, *yaml.Node, *fault) {
	data, err := yamlfile.Decode(data)
	if err != nil {
		return "", nil, &fault{text: err.Error()}
	}
	text := string(data)
	var root *yaml.Node
	for doc, mistake := range yamlfile.Documents(data) {
		switch {
		case mistake != nil:
			return "", nil, cmp.Or(slip(text), &fault{line: mistake.Line, text: "invalid YAML (" + mistake.Text +
				"). Check the indentation, quotes and brackets in and near this line"})
		case root != nil:
			return "", nil, &fault{line: doc.Line, text: "the file has more than one YAML document. Remove the " +
				"\"---\" separator"}
		case doc.Content[0].Kind != yaml.MappingNode:
			return "", nil, cmp.Or(slip(text),
				&fault{text: "the file is not a YAML mapping. Expected settings such as \"version: 1\""})
		}
		root = doc.Content[0]
	}
	if root == nil {
		return "", nil, &fault{text: "the file is empty. It needs at least the line \"version: 1\"", empty: true}
	}
	return text, root, nil
}

func slip(text string) *fault {
	if m := yamlfile.Slip(text, settingKeys()); m != nil {
		return &fault{line: m.Line, text: m.Text}
	}
	return nil
}

// settingKeys returns the keys of both files, without their sections.
func settingKeys() map[string]bool {
	keys := map[string]bool{}
	for _, path := range append(pathsOf(reflect.TypeFor[Server](), ""), pathsOf(reflect.TypeFor[Agent](), "")...) {
		keys[path[strings.LastIndexByte(path, '.')+1:]] = true
	}
	return keys
}

// strange says what an editor has done to a value that would otherwise become a part of it.
func strange(n *yaml.Node) string {
	first, _ := utf8.DecodeRuneInString(n.Value)
	switch {
	case strings.ContainsRune(n.Value, utf8.RuneError):
		return "is not valid UTF-8. Save the file as UTF-8"
	case n.Style != 0: // quoted on purpose
	case strings.ContainsRune("“”„‘’‚«", first):
		return "has typographic quotes. Replace them with \" or '"
	case strings.TrimFunc(n.Value, yamlfile.IsInvisible) != n.Value:
		return "starts or ends with a no-break space or an invisible character. Retype the value, or quote it if the " +
			"character is intended"
	}
	return ""
}
