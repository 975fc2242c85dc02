package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"slices"
)

// Record is one record of a list, as both the table and the document have it.
type Record struct {
	Names  []string       // what -o name prints, and then the column NAME if that is another one
	Fields map[string]any // as in -o json
}

// Selection narrows a list while it is printed, so that a command for a list needs no code for filters.
type Selection struct {
	// Keep returns the indexes of the records to print, in order.
	Keep func([]Record) ([]int, error)
	// One prints the only record that Keep returns by itself, and not as a list. The table must have Describe.
	One bool
}

// Select applies s to what Print gets: a list, or an object whose first list has a record for each row of the table.
func (o *Output) Select(s Selection) { o.selection = &s }

func (s *Selection) apply(v any, t Table) (json.RawMessage, Table, error) {
	data, err := marshal(v)
	if err != nil {
		return nil, t, err
	}
	lists := listsIn(data)
	if len(lists) == 0 || len(lists[0].items) != len(t.Rows) {
		return nil, t, errors.New("this list cannot be filtered")
	}
	records := make([]Record, len(t.Rows))
	for i := range records {
		records[i] = Record{t.namesOf(i), fieldsOf(lists[0].items[i])}
	}
	keep, err := s.Keep(records)
	if err != nil {
		return nil, t, err
	}
	if s.One {
		return lists[0].items[keep[0]], t.Describe(keep[0]), nil
	}
	dropped := map[any]bool{}
	for i, r := range records {
		if _, kept := slices.BinarySearch(keep, i); !kept && r.Fields["name"] != nil {
			dropped[r.Fields["name"]] = true
		}
	}
	data = lists[0].replace(data, pick(lists[0].items, keep))
	for _, l := range lists[1:] { // such as the statuses of the records
		data = l.replace(data, slices.DeleteFunc(slices.Clone(l.items), func(item json.RawMessage) bool {
			return dropped[fieldsOf(item)["name"]]
		}))
	}
	if t.Rows = pick(t.Rows, keep); t.Names != nil {
		t.Names = pick(t.Names, keep)
	}
	return data, t, nil
}

func pick[T any](all []T, indexes []int) []T {
	out := make([]T, len(indexes))
	for i, index := range indexes {
		out[i] = all[index]
	}
	return out
}

func fieldsOf(item json.RawMessage) (fields map[string]any) {
	_ = json.Unmarshal(item, &fields) // what is no object has no fields
	return fields
}

// list is an array in a compact document.
type list struct {
	text  json.RawMessage
	items []json.RawMessage
}

// listsIn returns the document if it is an array, or else those of its fields that are, in order.
func listsIn(data []byte) (lists []list) {
	add := func(text json.RawMessage) {
		if l := (list{text: text}); text[0] == '[' && json.Unmarshal(text, &l.items) == nil {
			lists = append(lists, l)
		}
	}
	add(data)
	d := json.NewDecoder(bytes.NewReader(data))
	if open, _ := d.Token(); open != json.Delim('{') {
		return lists
	}
	for d.More() {
		var value json.RawMessage
		if _, err := d.Token(); err != nil || d.Decode(&value) != nil {
			break
		}
		add(value)
	}
	return lists
}

func (l list) replace(document []byte, items []json.RawMessage) []byte {
	parts := make([][]byte, len(items))
	for i, item := range items {
		parts[i] = item
	}
	return bytes.Replace(document, l.text, slices.Concat([]byte("["), bytes.Join(parts, []byte(",")), []byte("]")), 1)
}

func (t Table) namesOf(row int) []string {
	if t.Names != nil {
		return []string{t.Names[row], t.Rows[row][0]}
	}
	names := []string{t.Rows[row][max(0, slices.Index(t.Header, "ID"))]}
	if i := slices.Index(t.Header, "NAME"); i > 0 && t.Rows[row][i] != "-" {
		names = append(names, t.Rows[row][i])
	}
	return names
}
