package durable

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

type sample struct {
	Version int    `json:"version"`
	Name    string `json:"name"`
}

func TestDecodeJSON(t *testing.T) {
	const newer = "version 3, but this release reads version 2"
	strict, older := []JSONOption{Strict}, []JSONOption{OrOlder}
	for _, c := range []struct {
		data    string
		options []JSONOption
		want    string // part of the error
	}{
		{`{"version":2,"name":"a"}` + "\n", strict, ""},
		{`{"format":2,"name":"a"}`, nil, ""},
		{`{"version":2,"name":"a","more":1}`, nil, ""},
		{`{"version":2,"name":"a","more":1}`, strict, "unknown field"},
		{`{"version":3,"name":1,"more":1}`, strict, newer},
		{`{"format":3}`, older, newer},
		{`{"version":1,"name":"a"}`, nil, "unknown format version 1"},
		{`{"version":1,"name":"a"}`, older, ""},
		{`{"name":"a"}`, nil, "unknown format version 0"},
		{`{"name":"a"}`, older, ""},
		{`null`, nil, "unknown format version 0"},
		{`{"version":"2"}`, older, "invalid JSON"},
		{`{"version":2}{}`, older, "invalid JSON"},
		{`{"version":2}}`, older, "invalid JSON"},
		{`{"version":3,`, older, "invalid JSON"},
		{``, older, "invalid JSON"},
	} {
		var got sample
		err := DecodeJSON([]byte(c.data), &got, 2, c.options...)
		switch {
		case c.want == "" && (err != nil || got.Name != "a"):
			t.Errorf("%s with options %v = %+v, %v, want the name a", c.data, c.options, got, err)
		case c.want != "" && (err == nil || !strings.Contains(err.Error(), c.want)):
			t.Errorf("%s with options %v: the error is %v, want %q", c.data, c.options, err, c.want)
		case errors.Is(err, ErrNewer) != (c.want == newer):
			t.Errorf("%s: the error is %v, want ErrNewer exactly for a higher version", c.data, err)
		}
	}
}

func TestWriteAndReadJSON(t *testing.T) {
	path := filepath.Join(t.TempDir(), "sample.json")
	var got sample
	if err := ReadJSON(path, 100, &got, 2); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("reading a missing file: %v, want fs.ErrNotExist", err)
	}

	want := sample{2, "a"}
	for text, write := range map[string]func(string, any, os.FileMode) error{
		`{"version":2,"name":"a"}`:        WriteJSON,
		`{"version":2,"name":"a"}` + "\n": WriteJSONLine,
	} {
		if err := write(path, want, 0o600); err != nil {
			t.Fatalf("writing: %v", err)
		}
		if data, err := os.ReadFile(path); err != nil || string(data) != text {
			t.Errorf("the file has %q, %v, want %q", data, err, text)
		}
		if err := ReadJSON(path, 100, &got, 2); err != nil || got != want {
			t.Errorf("ReadJSON = %+v, %v, want %+v", got, err, want)
		}
	}

	if err := ReadJSON(path, 100, &got, 1); !errors.Is(err, ErrNewer) || strings.Contains(err.Error(), "damaged") {
		t.Errorf("reading a newer file: %v, want ErrNewer and no word of damage", err)
	}
	if err := ReadJSON(path, 100, &got, 3); err == nil || !strings.Contains(err.Error(), path+" is damaged") {
		t.Errorf("reading an unknown version: %v, want an error that names the damaged file", err)
	}
}
