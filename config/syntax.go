package config

import (
	"bytes"
	"errors"
	"io"
	"reflect"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/internal/textfile"
)

// parse returns the file's text and its one mapping, or the one fault that keeps it from being read.
func parse(data []byte) (string, *yaml.Node, *fault) {
	data, err := textfile.Decode(data)
	if err != nil {
		return "", nil, &fault{text: err.Error()}
	}
	// A comment may be in any encoding. In a value, strange finds the replacement character.
	text := string(bytes.ToValidUTF8(bytes.TrimSuffix(data, []byte("\x1a")), []byte("\ufffd")))
	var root *yaml.Node
	for dec := yaml.NewDecoder(strings.NewReader(text)); ; {
		var doc yaml.Node
		switch err := dec.Decode(&doc); {
		case errors.Is(err, io.EOF) && root == nil:
			return "", nil, &fault{text: "the file is empty: it needs at least version: 1"}
		case errors.Is(err, io.EOF):
			return text, root, nil
		case err != nil:
			return "", nil, syntaxFault(text, err)
		case len(doc.Content) == 0 || isNull(doc.Content[0]): // a --- at either end
		case root != nil:
			return "", nil, &fault{line: doc.Line, text: "there is something after the first document: remove the ---"}
		case doc.Content[0].Kind != yaml.MappingNode:
			if f := slip(text); f != nil {
				return "", nil, f
			}
			return "", nil, &fault{text: "this is no file of settings: want YAML, with lines such as version: 1"}
		default:
			root = doc.Content[0]
		}
	}
}

func syntaxFault(text string, err error) *fault {
	if f := slip(text); f != nil {
		return f
	}
	f := &fault{text: strings.TrimPrefix(err.Error(), "yaml: ")}
	if rest, ok := strings.CutPrefix(f.text, "line "); ok {
		number, why, _ := strings.Cut(rest, ": ")
		f.line, _ = strconv.Atoi(number)
		f.text = why
	}
	f.text = "this is not YAML (" + f.text + "): check the indentation, quotes and brackets in and near this line"
	return f
}

// slip finds the first line with a mistake that is hard to see, and that YAML blames on something else.
func slip(text string) *fault {
	keys := settingKeys()
	for i, line := range strings.Split(text, "\n") {
		line, _, _ = strings.Cut(line, "#")
		content := strings.TrimLeft(line, " \t")
		rest := strings.TrimLeftFunc(content, inKey)
		key := content[:len(content)-len(rest)]
		why := ""
		switch {
		case content == "":
		case strings.HasPrefix(content, "```"):
			why = "the line is the fence of a Markdown block: remove it"
		case strings.Contains(line[:len(line)-len(content)], "\t") && !strings.HasPrefix(text, "{"):
			why = "the line is indented with a tab: YAML needs spaces"
		case strings.ContainsFunc(line, isInvisible):
			why = "the line has a no-break space or an invisible character, as web pages have them: type it anew"
		case !keys[key]: // other words may be a value that goes on, or a secret
		case len(rest) > 1 && rest[0] == ':' && rest[1] != ' ' && rest[1] != '\t':
			why = "a space is missing after the colon: write " + key + ": VALUE"
		case strings.HasPrefix(strings.TrimSpace(rest), "="):
			why = "YAML has a colon in place of =: write " + key + ": VALUE"
		}
		if why != "" {
			return &fault{line: i + 1, text: why}
		}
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

func inKey(r rune) bool { return r == '_' || unicode.IsLetter(r) || unicode.IsDigit(r) }

func isInvisible(r rune) bool { return r != ' ' && unicode.In(r, unicode.Zs, unicode.Cf) }

// strange says what an editor has done to a value that would otherwise become a part of it.
func strange(n *yaml.Node) string {
	first, _ := utf8.DecodeRuneInString(n.Value)
	switch {
	case strings.ContainsRune(n.Value, utf8.RuneError):
		return "is not in UTF-8: save the file as UTF-8"
	case n.Style != 0: // quoted on purpose
	case strings.ContainsRune("“”„‘’‚«", first):
		return `has typographic quotes: type " or '`
	case strings.TrimFunc(n.Value, isInvisible) != n.Value:
		return "has a no-break space or an invisible character at one end: type it anew, or quote it if that is meant"
	}
	return ""
}
