package manifest

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"reflect"
	"strings"
	"time"
	"unicode"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

// Write writes records as YAML, by kind and otherwise in the given order, in linear time. Each value is a pointer to
// the type of one of Kinds. Fields with their default are left out; note that a provider's default Outlive is not zero.
func Write(w io.Writer, values []any) error {
	out, empty := bufio.NewWriter(w), true
	err := eachRecord(values, func(k *Kind, first bool, r mapping) error {
		if empty = false; first {
			fmt.Fprintf(out, "%s:\n", k.Name)
		}
		e := yaml.NewEncoder(out)
		e.SetIndent(2)
		if err := e.Encode(&yaml.Node{Kind: yaml.SequenceNode, Content: []*yaml.Node{toNode(r)}}); err != nil {
			return err
		}
		return e.Close()
	})
	if err != nil {
		return err
	}
	if empty {
		fmt.Fprintf(out, "%s: []\n", entries.Name)
	}
	return out.Flush()
}

// WriteJSON is Write for JSON. Each record is one line.
func WriteJSON(w io.Writer, values []any) error {
	out, open := bufio.NewWriter(w), "{"
	err := eachRecord(values, func(k *Kind, first bool, r mapping) error {
		raw, err := json.Marshal(r)
		if first {
			fmt.Fprintf(out, "%s\n  %q: [\n    %s", open, k.Name, raw)
		} else {
			fmt.Fprintf(out, ",\n    %s", raw)
		}
		open = "\n  ],"
		return err
	})
	if err != nil {
		return err
	}
	if open == "{" {
		fmt.Fprintf(out, "{%q: []}\n", entries.Name)
	} else {
		fmt.Fprint(out, "\n  ]\n}\n")
	}
	return out.Flush()
}

func eachRecord(values []any, write func(k *Kind, first bool, r mapping) error) error {
	byKind := map[*Kind][]any{}
	for _, v := range values {
		k := KindOf(v)
		if k == nil {
			return fmt.Errorf("a record of type %T cannot be written to a file. This is a bug in Countersign", v)
		}
		byKind[k] = append(byKind[k], v)
	}
	for _, k := range Kinds() {
		for i, v := range byKind[k] {
			r, err := k.form(v)
			if err == nil {
				err = write(k, i == 0, r)
			}
			if err != nil {
				return fmt.Errorf("writing %s: %w", k.Name, err)
			}
		}
	}
	return nil
}

// mapping keeps the order of its fields. A value is a mapping, a []any, a string, a content, a bool or a number.
type mapping []pair

type pair struct {
	name  string
	value any
}

// content is the text of a file, such as certificates.
type content string

func (m mapping) MarshalJSON() ([]byte, error) {
	var out bytes.Buffer
	for i, f := range m {
		raw, err := json.Marshal(f.value)
		if err != nil {
			return nil, err
		}
		if i > 0 {
			out.WriteByte(',')
		}
		fmt.Fprintf(&out, "%q:%s", f.name, raw)
	}
	return fmt.Appendf(nil, "{%s}", &out), nil
}

// form returns the fields of a record that differ from the defaults.
func (k *Kind) form(record any) (m mapping, err error) {
	for _, f := range k.fields {
		v := fieldOf(record, f.name)
		if !f.required && equal(v, fieldOf(k.defaults, f.name)) {
			continue
		}
		var value any
		if b, ok := v.Interface().(*identity.FederatedBundle); ok {
			value, err = bundleForm(b, record.(*identity.Federation).TrustDomain)
		} else if value = plain(v); f.none && value == "" {
			value = "none"
		}
		if err != nil {
			return nil, err
		}
		m = append(m, pair{f.name, value})
	}
	return m, nil
}

func bundleForm(b *identity.FederatedBundle, trustDomain string) (content, error) {
	td, err := spiffeid.TrustDomainFromString(trustDomain)
	if err != nil {
		return "", fmt.Errorf("trust domain %q: %w", trustDomain, err)
	}
	raw, err := federation.Marshal(b.Bundle(td), b.RefreshHint)
	return content(raw), err
}

func plain(v reflect.Value) any {
	switch x := v.Interface().(type) {
	case bool:
		return x
	case []byte:
		return content(x)
	case time.Time:
		return x.UTC().Format(time.RFC3339Nano)
	case time.Duration:
		return typed.Format(x)
	}
	switch {
	case v.CanUint():
		return v.Uint()
	case v.CanInt():
		return v.Int()
	case v.Kind() == reflect.Pointer:
		return plain(v.Elem())
	case v.Kind() == reflect.Slice:
		list := make([]any, v.Len())
		for i := range list {
			list[i] = plain(v.Index(i))
		}
		return list
	case v.Kind() == reflect.Struct:
		m := mapping{}
		for i := range v.NumField() {
			if f := v.Field(i); !isEmpty(f) {
				m = append(m, pair{jsonName(v.Type().Field(i)), plain(f)})
			}
		}
		return m
	}
	return v.String()
}

func toNode(value any) *yaml.Node {
	switch v := value.(type) {
	case mapping:
		n := &yaml.Node{Kind: yaml.MappingNode}
		for _, f := range v {
			n.Content = append(n.Content, toNode(f.name), toNode(f.value))
		}
		return n
	case []any:
		n := &yaml.Node{Kind: yaml.SequenceNode}
		for _, item := range v {
			n.Content = append(n.Content, toNode(item))
		}
		return n
	case content:
		// A block cannot begin with white space in a list, and has no escapes.
		if !isPlain(strings.ReplaceAll(string(v), "\n", "")) || strings.IndexFunc(string(v), unicode.IsSpace) == 0 {
			return toNode(string(v))
		}
		return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: string(v), Style: yaml.LiteralStyle}
	case string:
		n := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: v}
		if !isPlain(v) || strings.TrimSpace(v) != v {
			n.Style = yaml.DoubleQuotedStyle
		}
		return n
	}
	return &yaml.Node{Kind: yaml.ScalarNode, Value: fmt.Sprint(value)}
}

func isPlain(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) })
}

func isEmpty(v reflect.Value) bool {
	return v.IsZero() || (v.Kind() == reflect.Slice || v.Kind() == reflect.Map) && v.Len() == 0
}

func equal(a, b reflect.Value) bool {
	if a.Kind() == reflect.String { // the most common kind, which the rest would copy to the heap
		return a.String() == b.String()
	}
	if emptyA, emptyB := isEmpty(a), isEmpty(b); emptyA || emptyB {
		return emptyA == emptyB
	}
	if t, ok := a.Interface().(time.Time); ok {
		return t.Equal(b.Interface().(time.Time))
	}
	return reflect.DeepEqual(a.Interface(), b.Interface())
}

// Difference is a field in which two records differ. Its values are for people, and empty for an absent field.
type Difference struct{ Field, Old, New string }

// Compare returns the differences between the file forms of two records of the kind. Either may be nil.
func (k *Kind) Compare(old, next any) (out []Difference) {
	sides := [2]any{old, next}
	for i, record := range sides {
		if record == nil || reflect.ValueOf(record).IsNil() {
			sides[i] = k.defaults
		}
	}

	before, after := reflect.ValueOf(sides[0]).Elem(), reflect.ValueOf(sides[1]).Elem()
	indexes := fieldIndexes()[reflect.TypeOf(k.defaults)]
	for _, f := range k.fields {
		index := indexes[f.name]
		if a, b := before.FieldByIndex(index), after.FieldByIndex(index); !equal(a, b) {
			out = append(out, Difference{f.name, describe(a), describe(b)})
		}
	}
	return out
}

func describe(v reflect.Value) string {
	if _, isDuration := v.Interface().(time.Duration); isEmpty(v) && !isDuration {
		return ""
	}
	switch x := v.Interface().(type) {
	case []byte:
		return fmt.Sprintf("%d bytes, SHA-256 %.8x", len(x), sha256.Sum256(x))
	case *identity.FederatedBundle:
		return fmt.Sprintf("sequence %d, %d X.509 and %d JWT authorities", x.Sequence, len(x.X509), len(x.JWT))
	}
	value := plain(v)
	if text, ok := value.(string); ok {
		return text
	}
	raw, _ := json.Marshal(value) // plain returns nothing that could fail
	return string(raw)
}
