package secretfield

import (
	"encoding/binary"
	"fmt"
	"strings"
	"testing"
	"unicode/utf16"
)

func inUTF16(order binary.AppendByteOrder, text string) string {
	var out []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		out = order.AppendUint16(out, unit)
	}
	return string(out)
}

func fieldA(value []byte) ([]byte, error) {
	fields, err := Parse(value)
	if err != nil {
		return nil, err
	}
	return fields.Value("a")
}

func TestSavedFiles(t *testing.T) {
	const file, password = "{\r\n\t\"a\": \"pä\\r\\n😀\"\r\n}\r\n", "pä\r\n😀"
	for _, c := range []struct{ value, want string }{
		{file, password},
		{"\ufeff" + file, password},
		{inUTF16(binary.LittleEndian, "\ufeff"+file), password},
		{inUTF16(binary.BigEndian, "\ufeff"+file), password},
		{inUTF16(binary.LittleEndian, file), password},
		{inUTF16(binary.BigEndian, file), password},
		{inUTF16(binary.LittleEndian, "\ufeff\ufeff{\"a\": \"\ufffd\"}"), "\ufffd"},
		{"{\"a\": \"x\", \"note\": \"\xe4\"}", "x"},
		{"{\"a\": [\r\n1]}", "[\r\n1]"},
	} {
		if got, err := fieldA([]byte(c.value)); err != nil || string(got) != c.want {
			t.Errorf("%q gives %q (%v), want %q", c.value, got, err, c.want)
		}
	}
}

var badValues = map[string]string{
	"s3cret":                        "not a JSON object",
	"// s3cret\n{}":                 "not valid JSON at line 1",
	"[\n{}]":                        "not a JSON object",
	"null":                          "not a JSON object",
	`["s3cret"]`:                    "not a JSON object",
	"{\r\n\"a\":\"s3cret\",}":       "not valid JSON at line 2",
	`{"a":"s3cret`:                  "not valid JSON at line 1",
	"{\"a\":\"s3cret\xe4\"}":        "not UTF-8",
	"\xff\xfe\x00\x00{\x00\x00\x00": "UTF-32",
}

func TestBadValues(t *testing.T) {
	for value, want := range badValues {
		_, err := fieldA([]byte(value))
		if got := fmt.Sprint(err); !strings.Contains(got, want) || strings.Contains(got, "s3cret") {
			t.Errorf("%q: got %v, want %q and no part of the value", value, err, want)
		}
	}
}

func TestLost(t *testing.T) {
	for next, want := range map[string]string{
		"\ufeff" + `{"a":"","b":2,"new":1}`: "",
		`{"A":1,"b":2}`:                     "a",
		`{"a":1,"b":null}`:                  "b",
		"{\"a\":1,\"b\":\"\xe4\"}":          "b",
		`{"a":1,"b":2,}`:                    "a b",
		"plain":                             "a b",
	} {
		if got := Lost([]byte(`{"b":1,"a":"x","c":null}`), []byte(next)); strings.Join(got, " ") != want {
			t.Errorf("%q loses %q, want %q", next, got, want)
		}
	}
}

func FuzzParse(f *testing.F) {
	for value := range badValues {
		f.Add(value)
	}
	f.Add("\ufeff{\r\"a\":1}")
	f.Fuzz(func(t *testing.T, text string) {
		value := []byte(text)
		fields, err := Parse(value)
		if (fields == nil) == (err == nil) {
			t.Errorf("got %q and %v, want either fields or an error", fields, err)
		}
		for _, raw := range fields {
			clear(raw)
		}
		if string(value) != text {
			t.Errorf("the value became %q, want it unchanged", value)
		}
	})
}
