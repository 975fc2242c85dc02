package textfile

import (
	"bytes"
	"strings"
	"testing"

	"countersign.io/countersign/internal/parse/textfile/textfiletest"
)

const sample = "name: Zürich 🔑\n\nport: 1\n"

func TestDecodeTakesEveryForm(t *testing.T) {
	for name, raw := range textfiletest.Forms(sample) {
		before := bytes.Clone(raw)
		if got, err := Decode(raw); err != nil || strings.Trim(string(got), "\n") != strings.Trim(sample, "\n") {
			t.Errorf("%s: %q, %v", name, got, err)
		}
		if !bytes.Equal(raw, before) {
			t.Errorf("%s: the argument was changed", name)
		}
	}
	for name, raw := range textfiletest.Forms("token\n") {
		if got, err := Value(raw); err != nil || string(got) != "token" {
			t.Errorf("%s: the value is %q, %v", name, got, err)
		}
	}
	if got, err := Decode([]byte("# Z\xfcrich\n")); err != nil || string(got) != "# Z\xfcrich\n" {
		t.Errorf("Latin-1: %q, %v", got, err)
	}
}

func TestDecodeNamesTheCause(t *testing.T) {
	for raw, says := range map[string]string{
		"\xff\xfe\x00\x00a\x00\x00\x00": "UTF-32",
		"\xff\xfea\x00b":                "cut off",
		"\xff\xfea\x00\x3d\xd8":         "cut off",
		"\xff\xfe\x3d\xd8a\x00":         "cut off",
		"\xfe\xff\xdc\x00\xff\xfd":      "cut off",
		"a\x00b\x00":                    "UTF-16 without a byte-order mark",
		"\x00a\x00b":                    "UTF-16 without a byte-order mark",
		"one\r\ntwo\nt\x00h\x00":        "line 3 has a zero byte",
	} {
		if got, err := Decode([]byte(raw)); got != nil || err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%q: %q, %v: want %s", raw, got, err, says)
		}
		if got, err := Value([]byte(raw)); got != nil || err == nil {
			t.Errorf("%q has the value %q, want an error", raw, got)
		}
	}
}

func TestReplacementCharacterIsNoDamage(t *testing.T) {
	for name, raw := range textfiletest.Forms("a\ufffdb\n") {
		if got, err := Value(raw); err != nil || string(got) != "a\ufffdb" {
			t.Errorf("%s: %q, %v, want the text unchanged", name, got, err)
		}
	}
}

func TestClearingTheFileClearsItsValue(t *testing.T) {
	raw := []byte("\ufeffkey\n")
	value, err := Value(raw)
	clear(raw)
	if err != nil || string(value) != "\x00\x00\x00" {
		t.Errorf("the value is %q, %v, want three zeros", value, err)
	}
}

func FuzzDecode(f *testing.F) {
	for _, raw := range textfiletest.Forms(sample) {
		f.Add(raw)
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		text, err := Decode(raw)
		if err == nil && (bytes.ContainsAny(text, "\r\x00") || bytes.HasPrefix(text, []byte(mark))) {
			t.Errorf("%q became %q", raw, text)
		}
	})
}
