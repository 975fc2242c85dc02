package cli

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/text/prose"
)

// Words has a command's own rows for some fields of a record, by their names in -o json. The rows take the field's
// place whether it is set or not, so they can also say what an empty field means.
type Words map[string][][]string

// Row returns a row with a label for each text that is not empty.
func Row(label string, texts ...string) (rows [][]string) {
	for _, text := range texts {
		if text != "" {
			rows = append(rows, []string{label, text})
		}
	}
	return rows
}

// Describe returns the table for one record, which is a proto message or another struct with JSON tags. The table has
// a row for every field that is set, so a field that is added to the record later is shown without further code. The
// fields of an inner record count as the record's own. name is what -o name prints.
//
// The field "warnings" is left out, because commands print warnings on standard error.
func Describe(name string, record any, own Words) Table {
	t := Table{Labels: true, Names: []string{}, Rows: own.rowsOfRecord(reflect.ValueOf(record))}
	if name != "" { // a dry run has no ID yet
		t.Names = []string{name}
	}
	return t
}

// Inline puts the rows of a record on one line, for a record in a list of another record.
func Inline(rows [][]string) string {
	var parts []string
	for _, row := range rows {
		parts = append(parts, strings.Join(row, " "))
	}
	return strings.Join(parts, ", ")
}

// Size stands for keys or certificates, which are too long for a row. It is empty for no data.
func Size(data []byte) string {
	if len(data) == 0 {
		return ""
	}
	return prose.Count(len(data), "byte", "bytes") + " (see -o json)"
}

func (own Words) rowsOfRecord(record reflect.Value) (rows [][]string) {
	record = reflect.Indirect(record)
	if !record.IsValid() {
		return nil
	}

	for field, value := range record.Fields() {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if !field.IsExported() || name == "-" || name == "warnings" {
			continue
		}
		if worded, ok := own[name]; ok {
			rows = append(rows, worded...)
		} else if !value.IsZero() {
			rows = append(rows, own.rowsOfField(cmp.Or(name, field.Name), value)...)
		}
	}
	return rows
}

func (own Words) rowsOfField(name string, value reflect.Value) [][]string {
	if strings.HasSuffix(name, "_seconds") && value.CanInt() {
		value = reflect.ValueOf(time.Duration(value.Int()) * time.Second)
	}
	if text, ok := textOf(value); ok {
		return Row(fieldLabel(name), text)
	}

	var items []string
	switch value.Kind() {
	case reflect.Slice:
		for _, item := range value.Seq2() {
			items = append(items, textOfItem(item))
		}
	case reflect.Map:
		for key, item := range value.Seq2() {
			items = append(items, textOfItem(key)+"="+textOfItem(item))
		}
		slices.Sort(items)
	default:
		return own.rowsOfRecord(value)
	}

	// Spaces can separate the items only if no item has one.
	if slices.ContainsFunc(items, func(item string) bool { return strings.Contains(item, " ") }) {
		return Row(fieldLabel(name), items...)
	}
	return Row(fieldLabel(name), strings.Join(items, " "))
}

func textOfItem(item reflect.Value) string {
	if text, ok := textOf(item); ok {
		return text
	}
	return Inline(Words(nil).rowsOfRecord(item))
}

// textOf returns false for a list, a map or a record.
func textOf(value reflect.Value) (string, bool) {
	switch v := value.Interface().(type) {
	case *timestamppb.Timestamp:
		return v.AsTime().Format(time.RFC3339), true
	case time.Time:
		return v.UTC().Format(time.RFC3339), true
	case *durationpb.Duration:
		return typed.Format(v.AsDuration()), true
	case time.Duration:
		return typed.Format(v), true
	case []byte:
		return Size(v), true
	}

	switch value = reflect.Indirect(value); value.Kind() {
	case reflect.Slice, reflect.Map, reflect.Struct:
		return "", false
	case reflect.Bool:
		if value.Bool() {
			return "yes", true
		}
		return "no", true
	}
	return fmt.Sprint(value.Interface()), true
}

// spellings has the words of field names that people write differently.
var spellings = map[string]string{
	"api": "API", "ca": "CA", "dns": "DNS", "id": "ID", "ids": "IDs", "ip": "IP", "jwks": "JWKS", "jwt": "JWT",
	"kube": "Kubernetes", "pem": "PEM", "spiffe": "SPIFFE", "tls": "TLS", "ttl": "TTL", "url": "URL", "x509": "X.509",
}

// fieldLabel leaves out the endings that only say what kind of value follows, as in expires_at and ttl_seconds.
func fieldLabel(name string) string {
	name = strings.TrimSuffix(name, "_at")
	name = strings.TrimSuffix(name, "_seconds")

	words := strings.Split(name, "_")
	for i, word := range words {
		words[i] = cmp.Or(spellings[word], word)
	}
	return strings.Join(words, " ")
}
