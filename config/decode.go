package config

import (
	"cmp"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/parse/yamlfile"
)

// maxSteps bounds the work on one file, because aliases can repeat a part of it any number of times.
// A fault counts as many steps, because its advice is costly and nobody reads hundreds of them.
const (
	maxSteps   = 50_000
	faultSteps = 500
)

// decoder fills a struct from YAML. Unlike the library's decoder it knows each setting's key and line, and it reads
// values with package typed.
type decoder struct {
	root   reflect.Type
	lines  map[string]int // of the keys that are written, by path
	faults []fault
	steps  int

	settings    []string       // the keys of lines that are not sections
	sharedFile  string         // empty unless a shared file was merged
	sharedLines map[string]int // like lines, for that file
}

// Decode reads a YAML file of settings into the struct that into points to, as the programs read their own files. The
// error has one line for each fault.
func Decode(data []byte, into any) error {
	var errs []error
	for _, f := range decode(data, into).faults {
		errs = append(errs, f)
	}
	return errors.Join(errs...)
}

// decode keeps the values that it could read, so that Check can report their faults too.
func decode(data []byte, into any) *decoder {
	v := reflect.ValueOf(into).Elem()
	d := &decoder{root: v.Type(), lines: map[string]int{}}
	text, root, f := parse(data)
	if f != nil {
		d.faults = []fault{*f}
		return d
	}
	d.section(root, v, "")
	if d.steps > maxSteps {
		d.faults = append(d.faults, fault{text: "the file has too many errors, items or YAML aliases, so the rest of " +
			"it was not checked"})
	} else if len(d.faults) > 0 {
		f := slip(text)
		if f != nil && slices.ContainsFunc(d.faults, func(other fault) bool { return other.line == f.line }) {
			d.faults = []fault{*f} // the others may only follow from it
		}
	}
	return d
}

func (d *decoder) bad(n *yaml.Node, path, format string, args ...any) {
	d.steps += faultSteps
	d.faults = append(d.faults, fault{key: path, line: n.Line, text: fmt.Sprintf(format, args...)})
}

func (d *decoder) value(n *yaml.Node, v reflect.Value, path string) {
	if d.steps++; d.steps > maxSteps || yamlfile.IsNull(n) {
		return
	}
	switch n, v = yamlfile.Resolve(n), allocate(v); {
	case v.Kind() == reflect.Struct:
		d.section(n, v, path)
	case v.Kind() == reflect.Slice:
		d.list(n, v, path)
	case v.Kind() == reflect.Map:
		d.mapping(n, v, path)
	case n.Kind != yaml.ScalarNode:
		d.bad(n, path, "%s: expected one value, not a list or a section. Put quotes around text that begins with [ "+
			"or {",
			path)
	default:
		if why := strange(n); why != "" {
			d.bad(n, path, "%s %s", path, why)
		} else if err := setScalar(n, v, path); err != nil {
			d.bad(n, path, "%s %.40q: %v", path, n.Value, err)
		}
	}
}

func allocate(v reflect.Value) reflect.Value {
	if v.Kind() != reflect.Pointer {
		return v
	}
	if v.IsNil() {
		v.Set(reflect.New(v.Type().Elem()))
	}
	return v.Elem()
}

// section reads a mapping. The keys of a merged one, which follows "<<", yield to those that are set already.
func (d *decoder) section(n *yaml.Node, v reflect.Value, path string) {
	if d.steps++; d.steps > maxSteps {
		return
	}
	if n.Kind != yaml.MappingNode {
		// The message does not quote the text, which may be a token.
		d.bad(n, path, "%s is a section, so it needs indented \"key: value\" lines below it. Use the keys %s",
			path, typed.Or(keysOf(v.Type())))
		return
	}
	pairs, err := yamlfile.Pairs(n)
	if err != nil {
		d.bad(n, path, "%s: %v", cmp.Or(path, "the file"), err)
		return
	}
	for i := 0; i < len(pairs) && d.steps <= maxSteps; i++ {
		d.steps++
		d.setting(pairs[i].Key, pairs[i].Value, pairs[i].Key.Value, v, path, pairs[i].Merged)
	}
}

// setting reads one key of a section. name may have dots, as docs/reference/settings.md writes it.
func (d *decoder) setting(key, value *yaml.Node, name string, v reflect.Value, path string, merged bool) {
	first, rest, dotted := strings.Cut(name, ".")
	fields := fieldsOf(v.Type())
	i := slices.IndexFunc(fields, func(f field) bool { return typed.Fold(f.key) == typed.Fold(first) })
	if i < 0 || dotted && !fields[i].isSection() {
		d.bad(key, join(path, name), "unknown setting %.60q: %s", join(path, name), d.advice(name, v.Type(), path))
		return
	}
	path, v = join(path, fields[i].key), v.FieldByIndex(fields[i].index)
	switch before, written := d.lines[path]; {
	case dotted:
		d.setting(key, value, rest, allocate(v), path, merged)
	case written && merged:
	case written:
		d.bad(key, path, "%s is already set in line %d. Remove one of the two", path, before)
	case fields[i].ifEmpty != "" && value.Kind == yaml.ScalarNode && (value.Value == "" || yamlfile.IsNull(value)):
		d.bad(key, path, "%s is empty. Give it a value, or %s", path, fields[i].ifEmpty)
	default:
		d.lines[path] = key.Line
		if !fields[i].isSection() {
			d.settings = append(d.settings, path)
		}
		d.value(value, v, path)
	}
}

// advice says what an unknown key of a section may stand for.
func (d *decoder) advice(name string, section reflect.Type, path string) string {
	var elsewhere []string
	for _, p := range pathsOf(d.root, "") {
		if strings.HasSuffix(typed.Fold("."+p), typed.Fold("."+name)) {
			elsewhere = append(elsewhere, p)
		}
	}
	names := keysOf(section)
	if strings.Contains(name, ".") {
		names = pathsOf(section, "")
	}
	near := typed.Nearest(name, names)
	for i := range near {
		near[i] = join(path, near[i])
	}
	switch {
	case len(elsewhere) > 0 && len(elsewhere)+len(near) <= 4:
		return "perhaps " + typed.Or(append(elsewhere, near...)) + "; check the indentation"
	case len(near) > 0:
		return "perhaps " + typed.Or(near)
	}
	return "expected " + typed.Or(keysOf(section))
}

// mapping reads a setting whose keys the user chooses. Unlike those of a section, they are taken as they are written.
func (d *decoder) mapping(n *yaml.Node, v reflect.Value, path string) {
	if n.Kind != yaml.MappingNode {
		d.bad(n, path, "%s: expected indented \"name: value\" lines below it, not a list or a single value", path)
		return
	}
	pairs, err := yamlfile.Pairs(n)
	if err != nil {
		d.bad(n, path, "%s: %v", path, err)
		return
	}

	v.Set(reflect.MakeMap(v.Type()))
	for i := 0; i < len(pairs) && d.steps <= maxSteps; i++ {
		pair := pairs[i]
		switch key := reflect.ValueOf(pair.Key.Value); {
		case !v.MapIndex(key).IsValid():
			item := reflect.New(v.Type().Elem()).Elem()
			d.value(pair.Value, item, path)
			v.SetMapIndex(key, item)
		case !pair.Merged:
			d.bad(pair.Key, path, "%s has %.60q twice. Remove one of the two", path, pair.Key.Value)
		}
	}
}

// list also accepts one item in place of a list.
func (d *decoder) list(n *yaml.Node, v reflect.Value, path string) {
	items := []*yaml.Node{n}
	switch {
	case n.Kind == yaml.SequenceNode:
		items = n.Content
	case n.Kind != yaml.ScalarNode || v.Type().Elem().Kind() != reflect.String:
	case isWordList(path):
		items = nil
		for _, word := range typed.List(n.Value) {
			items = append(items, &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: word, Line: n.Line})
		}
	case len(typed.List(n.Value)) != 1:
		d.bad(n, path, "%s: cannot tell whether the value is one item or several. Write it as a list, such as "+
			"[\"a\", \"b\"]", path)
		return
	}
	v.Set(reflect.MakeSlice(v.Type(), 0, len(items)))
	for i, item := range items {
		if yamlfile.IsNull(item) {
			continue
		}
		x, at := reflect.New(v.Type().Elem()).Elem(), path
		if x.Kind() == reflect.Struct {
			at = fmt.Sprintf("%s[%d]", path, i)
		}
		d.value(item, x, at)
		v.Set(reflect.Append(v, x))
	}
}

func setScalar(n *yaml.Node, v reflect.Value, path string) error {
	switch {
	case v.Type() == reflect.TypeFor[time.Duration]():
		x, err := durationOf(n, path)
		v.SetInt(int64(x))
		return err
	case v.Kind() == reflect.String:
		text := n.Value
		if n.ShortTag() == "!!binary" && n.Decode(&text) != nil {
			return errors.New("expected base64 after !!binary")
		}
		v.SetString(spell(path, text))
		return nil
	case v.Kind() == reflect.Bool:
		x, err := typed.Bool(n.Value)
		v.SetBool(x)
		return err
	case v.CanFloat():
		x, err := typed.Ratio(n.Value)
		v.SetFloat(x)
		return err
	}
	if takesAnyNumber(path) && n.Decode(v.Addr().Interface()) == nil {
		return nil
	}
	read := typed.Number
	if isSize(path) {
		read = typed.Bytes
	}
	x, err := read(n.Value)
	v.SetInt(x)
	return err
}

// field is a setting of a section.
type field struct {
	key   string
	index []int
	typ   reflect.Type // without a pointer
	// ifEmpty is the tag "empty". It refuses a key without a value, where a lost value must not select the default.
	ifEmpty string
}

func (f field) isSection() bool { return f.typ.Kind() == reflect.Struct }

func fieldsOf(t reflect.Type) (out []field) {
	for _, f := range reflect.VisibleFields(t) {
		if key, _, _ := strings.Cut(f.Tag.Get("yaml"), ","); key != "" && key != "-" {
			if f.Type.Kind() == reflect.Pointer {
				f.Type = f.Type.Elem()
			}
			out = append(out, field{key, f.Index, f.Type, f.Tag.Get("empty")})
		}
	}
	return out
}

func keysOf(t reflect.Type) (out []string) {
	for _, f := range fieldsOf(t) {
		out = append(out, f.key)
	}
	return out
}

// pathsOf returns the paths of all settings and sections below a section.
func pathsOf(t reflect.Type, path string) (out []string) {
	for _, f := range fieldsOf(t) {
		if out = append(out, join(path, f.key)); f.isSection() {
			out = append(out, pathsOf(f.typ, join(path, f.key))...)
		}
	}
	return out
}

func join(path, key string) string { return strings.TrimPrefix(path+"."+key, ".") }
