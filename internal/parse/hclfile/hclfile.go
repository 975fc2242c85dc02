// Package hclfile reads HCL 1, or its JSON form, into maps. spiffe-helper, SPIRE and Consul are configured in it.
package hclfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/hcl/hcl/ast"
	"github.com/hashicorp/hcl/hcl/parser"
	"github.com/hashicorp/hcl/hcl/scanner"
	"github.com/hashicorp/hcl/hcl/token"
)

// Block maps keys to values: a string, a Word or a []any. A block is always an element of a list, and a key that
// is repeated adds to its list.
type Block map[string]any

// Word is a value without quotes, such as a number.
type Word string

// null is the value of JSON's null.
const null = Word("<nil>")

// DropNulls removes JSON's nulls at every depth, for a file in which a null means that a setting is not set.
func (b Block) DropNulls() {
	for key, v := range b {
		if v == null {
			delete(b, key)
		} else {
			b[key] = withoutNulls(v)
		}
	}
}

func withoutNulls(v any) any {
	switch v := v.(type) {
	case Block:
		v.DropNulls()
	case []any:
		var list []any
		for _, element := range v {
			if element != null {
				list = append(list, withoutNulls(element))
			}
		}
		return list
	}
	return v
}

const maxHCLDepth = 12

// Parse reads a file that textfile.Decode has returned. Keys become lower case. Of a repeated value, the last counts.
func Parse(data []byte) (Block, error) { return new(reader).parse(data) }

// ParseUnique is like Parse, but refuses a repeated value, which is what two files look like once they are joined.
func ParseUnique(data []byte) (Block, error) {
	var r reader
	top, err := r.parse(data)
	if err == nil && r.repeated != "" {
		return nil, fmt.Errorf("%.40q is set twice in one block", r.repeated)
	}
	return top, err
}

// ParseKeepingCase is like Parse, for a file whose keys are data, such as the paths in a policy of Vault.
func ParseKeepingCase(data []byte) (Block, error) { return (&reader{keepCase: true}).parse(data) }

type reader struct {
	keepCase bool
	repeated string // a key whose value was replaced
}

func (r *reader) parse(data []byte) (top Block, err error) {
	defer func() {
		if recover() != nil { // the library panics on some malformed texts, such as "\777"
			top, err = nil, errors.New("a string is malformed. Check its backslashes, ${...} and << markers")
		}
	}()
	if bytes.Contains(data, []byte{0}) {
		return nil, errors.New("the file contains NUL bytes. Save it as UTF-8")
	}
	if strict := strictJSON(data); bytes.HasPrefix(bytes.TrimSpace(strict), []byte("{")) {
		return r.parseJSON(strict)
	}
	data = slices.Concat(data, []byte("\n")) // the library wants one after the end of a heredoc
	if err := prepareHCL(data); err != nil {
		return nil, err
	}
	file, err := parser.ParseDontErrorOnDuplicateKeys(data)
	if err != nil {
		return nil, explainHCL(err)
	}
	return r.blockOf(file.Node.(*ast.ObjectList)), nil
}

// prepareHCL refuses what the library's parser lets pass: it recurses without limit, and silently drops a setting
// that is cut short. It also respells True and 0o644 in place, which the library would refuse.
func prepareHCL(data []byte) error {
	s, fault, depth, last := scanner.New(data), "", 0, token.EOF
	s.Error = func(_ token.Pos, why string) { fault = why }
	for {
		t := s.Scan()
		switch line := t.Pos.Line; {
		case fault != "":
			return fmt.Errorf("line %d: %s. A string needs straight double quotes, and \\\\ for a backslash",
				line, fault)
		case t.Type == token.COMMENT:
			continue
		case last == token.ASSIGN && (t.Type == token.EOF || t.Type == token.RBRACE):
			return fmt.Errorf("line %d: a value is missing after =", line)
		case t.Type == token.EOF && depth > 0:
			return errors.New("a } or ] is missing at the end of the file")
		case t.Type == token.EOF:
			return nil
		case t.Type == token.IDENT && last == token.ASSIGN:
			copy(data[t.Pos.Offset:][:len(t.Text)], strings.ToLower(t.Text))
		case t.Type == token.IDENT && last == token.NUMBER && bytes.HasPrefix(data[t.Pos.Offset-1:], []byte("0o")):
			data[t.Pos.Offset] = '0'
		case t.Type == token.LBRACE || t.Type == token.LBRACK:
			if depth++; depth > maxHCLDepth {
				return fmt.Errorf("line %d: the values are nested too deeply", line)
			}
		case t.Type == token.RBRACE || t.Type == token.RBRACK:
			if depth--; depth < 0 {
				return fmt.Errorf("line %d: this %s has no matching opening bracket", line, t.Text)
			}
		}
		last = t.Type
	}
}

// explainHCL replaces the library's message, which quotes the file. The file may be a token that was named by mistake.
func explainHCL(err error) error {
	at, ok := errors.AsType[*parser.PosError](err)
	if !ok {
		return errors.New("the file has invalid HCL syntax. Check the commas and braces")
	}
	return fmt.Errorf("line %d, column %d: expected key = value, where a value is a string in straight double "+
		"quotes, a number, true or false, a [list, with, commas] or a {block}", at.Pos.Line, at.Pos.Column)
}

func (r *reader) blockOf(list *ast.ObjectList) Block {
	b := Block{}
	for _, item := range list.Items {
		v := r.valueOf(item.Val)
		for _, label := range slices.Backward(item.Keys[1:]) { // a "b" {} means a { b {} }
			v = Block{hclText(label.Token): []any{v}}
		}
		r.add(b, hclText(item.Keys[0].Token), v)
	}
	return b
}

func (r *reader) add(b Block, key string, v any) {
	if !r.keepCase {
		key = strings.ToLower(key) // as HCL matches keys
	}
	before, wasList := b[key].([]any)
	if _, set := b[key]; set && !wasList {
		r.repeated = key
	}
	switch v := v.(type) {
	case Block:
		b[key] = append(before, v)
	case []any:
		b[key] = append(before, v...)
	default:
		if wasList {
			r.repeated = key
		}
		b[key] = v
	}
}

func (r *reader) valueOf(node ast.Node) any {
	switch node := node.(type) {
	case *ast.ObjectType:
		return r.blockOf(node.List)
	case *ast.ListType:
		var list []any
		for _, element := range node.List {
			list = append(list, r.valueOf(element))
		}
		return list
	case *ast.LiteralType:
		if t := node.Token; t.Type == token.STRING || t.Type == token.HEREDOC {
			return hclText(t)
		}
		return Word(node.Token.Text)
	}
	return nil
}

// hclText unquotes a key or a text.
func hclText(t token.Token) string { return t.Value().(string) }

// strictJSON rewrites what the JSON form may borrow from HCL: comments, trailing commas and octal numbers. It keeps the
// line numbers.
func strictJSON(data []byte) []byte {
	for _, r := range []struct {
		pattern string
		replace func([]byte) []byte
	}{
		{`(?:#|//).*|(?s:/\*.*?\*/)`, func(m []byte) []byte {
			return []byte(" " + strings.Repeat("\n", bytes.Count(m, []byte("\n"))))
		}},
		{`,\s*[}\]]`, func(m []byte) []byte { return m[1:] }},
		{`\b0\w+`, func(m []byte) []byte { return fmt.Appendf(nil, "%q", m) }},
	} {
		data = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|`+r.pattern).ReplaceAllFunc(data, func(m []byte) []byte {
			if m[0] == '"' { // strings stay as they are
				return m
			}
			return r.replace(m)
		})
	}
	return data
}

// parseJSON uses encoding/json, because HCL's own JSON parser silently ignores everything after a missing comma.
func (r *reader) parseJSON(data []byte) (Block, error) {
	if err, ok := errors.AsType[*json.SyntaxError](json.Unmarshal(data, new(json.RawMessage))); ok {
		return nil, fmt.Errorf("line %d: %w", 1+bytes.Count(data[:max(err.Offset-1, 0)], []byte("\n")), err)
	}
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.UseNumber()
	return r.jsonValueOf(dec).(Block), nil
}

// jsonValueOf reads one value of valid JSON. It goes token by token, because a block's key may be repeated.
func (r *reader) jsonValueOf(dec *json.Decoder) any {
	t, _ := dec.Token()
	switch t {
	case json.Delim('{'):
		b := Block{}
		for dec.More() {
			key := r.jsonValueOf(dec).(string)
			r.add(b, key, r.jsonValueOf(dec))
		}
		_, _ = dec.Token()
		return b
	case json.Delim('['):
		var list []any
		for dec.More() {
			list = append(list, r.jsonValueOf(dec))
		}
		_, _ = dec.Token()
		return list
	}
	if t == nil {
		return null
	}
	if text, ok := t.(string); ok {
		return text
	}
	return Word(fmt.Sprint(t))
}
