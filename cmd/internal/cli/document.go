package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"reflect"
	"slices"
	"strings"
	"unicode"
	"unicode/utf16"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// JSONLine prints v as one line of JSON, by the same rules as -o json.
func JSONLine(w io.Writer, v any) error {
	data, err := marshal(v)
	if err != nil {
		return err
	}
	_, err = w.Write(append(escapeInvisible(data, jsonEscape), '\n'))
	return err
}

// HarmlessJSON escapes the characters of a document that could drive a terminal or reorder a line.
func HarmlessJSON(data []byte) string { return string(escapeInvisible(data, jsonEscape)) }

func printDocument(w io.Writer, v any, asYAML bool) error {
	data, err := marshal(v)
	if err != nil {
		return err
	}
	if !asYAML {
		var b bytes.Buffer
		if err := json.Indent(&b, escapeInvisible(data, jsonEscape), "", "  "); err != nil {
			return fmt.Errorf("converting to json: %w", err)
		}
		_, err = w.Write(append(b.Bytes(), '\n'))
		return err
	}
	// JSON is YAML: going through a node keeps the order of the fields.
	var n yaml.Node
	if err := yaml.Unmarshal(escapeInvisible(data, yamlEscape), &n); err != nil {
		return fmt.Errorf("converting to yaml: %w", err)
	}
	blockStyle(&n)
	if data, err = yaml.Marshal(&n); err != nil {
		return fmt.Errorf("converting to yaml: %w", err)
	}
	_, err = w.Write(escapeInvisible(data, yamlEscape))
	return err
}

// blockStyle keeps double quotes only where a text needs escapes.
func blockStyle(n *yaml.Node) {
	if n.Style = 0; strings.ContainsFunc(n.Value, invisible) {
		n.Style = yaml.DoubleQuotedStyle
	}
	for _, c := range n.Content {
		blockStyle(c)
	}
}

func invisible(r rune) bool { return r != '\n' && !unicode.IsPrint(r) }

// escapeInvisible escapes what the encoders let through, such as right-to-left marks. These occur only within double
// quotes, so a parser reads the same value.
func escapeInvisible(data []byte, escape func([]byte, rune) []byte) []byte {
	if !bytes.ContainsFunc(data, invisible) {
		return data
	}
	var out []byte
	for _, r := range string(data) {
		if invisible(r) {
			out = escape(out, r)
		} else {
			out = append(out, string(r)...)
		}
	}
	return out
}

func jsonEscape(b []byte, r rune) []byte {
	for _, unit := range utf16.AppendRune(nil, r) {
		b = fmt.Appendf(b, `\u%04x`, unit)
	}
	return b
}

func yamlEscape(b []byte, r rune) []byte {
	if r > 0xffff {
		return fmt.Appendf(b, `\U%08x`, r)
	}
	return jsonEscape(b, r)
}

// marshal returns compact JSON in which an empty list is [], an empty map {} and false is false. Empty texts and zeros
// stay absent: jq takes both for true, so that adding them would change what scripts select.
func marshal(v any) (data []byte, err error) {
	m, isMessage := v.(proto.Message)
	if isMessage {
		if data, err = (protojson.MarshalOptions{UseProtoNames: true}).Marshal(m); err == nil {
			data = fillMessage(data, m.ProtoReflect().Descriptor())
		}
	} else if data, err = json.Marshal(v); err == nil {
		data = fillValue(data, reflect.ValueOf(v))
	}
	var b bytes.Buffer
	if err == nil {
		err = json.Compact(&b, data) // protojson's own spacing is random on purpose
	}
	if err != nil {
		return nil, fmt.Errorf("converting to json: %w", err)
	}
	return b.Bytes(), nil
}

// object rewrites a JSON object field by field. It never loses a field.
type object struct {
	rest map[string]json.RawMessage
	out  []byte
}

func parseObject(data []byte) (o object, ok bool) {
	err := json.Unmarshal(data, &o.rest)
	return o, err == nil && o.rest != nil
}

// put writes the next field, unless value is empty.
func (o *object) put(name string, value []byte) {
	delete(o.rest, name)
	if len(value) > 0 {
		key, _ := json.Marshal(name) // a string cannot fail
		o.out = append(append(append(append(o.out, ','), key...), ':'), value...)
	}
}

func (o *object) end() []byte {
	for _, name := range slices.Sorted(maps.Keys(o.rest)) {
		o.put(name, o.rest[name])
	}
	return slices.Concat([]byte("{"), bytes.TrimPrefix(o.out, []byte(",")), []byte("}"))
}

// fillList rewrites each element of a JSON array.
func fillList(data []byte, fill func(int, []byte) []byte) []byte {
	var all []json.RawMessage
	if json.Unmarshal(data, &all) != nil {
		return data
	}
	parts := make([][]byte, len(all))
	for i := range all {
		parts[i] = fill(i, all[i])
	}
	return slices.Concat([]byte("["), bytes.Join(parts, []byte(",")), []byte("]"))
}

func fillMessage(data []byte, m protoreflect.MessageDescriptor) []byte {
	if m == nil || m.FullName().Parent() == "google.protobuf" {
		return data
	}
	o, ok := parseObject(data)
	if !ok {
		return data
	}
	for i := range m.Fields().Len() {
		f := m.Fields().Get(i)
		value := []byte(o.rest[f.TextName()])
		switch {
		case value == nil && f.IsList():
			value = []byte("[]")
		case value == nil && f.IsMap():
			value = []byte("{}")
		case value == nil && f.Kind() == protoreflect.BoolKind && !f.HasPresence():
			value = []byte("false")
		case value == nil, f.IsMap(), f.Message() == nil:
		case f.IsList():
			value = fillList(value, func(_ int, one []byte) []byte { return fillMessage(one, f.Message()) })
		default:
			value = fillMessage(value, f.Message())
		}
		o.put(f.TextName(), value)
	}
	return o.end()
}

// fillValue completes data, which encoding/json made of v. data is empty if the encoder left v out.
func fillValue(data []byte, v reflect.Value) []byte {
	if !v.IsValid() || v.Type().Implements(reflect.TypeFor[json.Marshaler]()) {
		return data
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return fillValue(data, v.Elem())
	case reflect.Bool:
		if data == nil {
			return []byte("false")
		}
	case reflect.Slice:
		switch {
		case v.Type().Elem().Kind() == reflect.Uint8: // bytes are a text
		case v.Len() == 0:
			return []byte("[]")
		default:
			return fillList(data, func(i int, one []byte) []byte { return fillValue(one, v.Index(i)) })
		}
	case reflect.Map:
		if v.Len() == 0 {
			return []byte("{}")
		}
		if o, ok := parseObject(data); ok && v.Type().Key().Kind() == reflect.String {
			for name, value := range o.rest {
				o.rest[name] = fillValue(value, v.MapIndex(reflect.ValueOf(name).Convert(v.Type().Key())))
			}
			return o.end()
		}
	case reflect.Struct:
		if o, ok := parseObject(data); ok {
			o.fillFields(v)
			return o.end()
		}
	}
	return data
}

// fillFields skips a field with the tag absent:"all". Such a list narrows something, so that [] would say the opposite.
func (o *object) fillFields(v reflect.Value) {
	for i := range v.NumField() {
		f, value := v.Type().Field(i), v.Field(i)
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if inner := reflect.Indirect(value); f.Anonymous && name == "" && inner.Kind() == reflect.Struct {
			o.fillFields(inner)
			continue
		}
		name = cmp.Or(name, f.Name)
		if f.IsExported() && name != "-" && (o.rest[name] != nil || f.Tag.Get("absent") != "all") {
			o.put(name, fillValue(o.rest[name], value))
		}
	}
}
