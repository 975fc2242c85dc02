package cli

import (
	"strings"
	"testing"
)

func TestInvisibleBytes(t *testing.T) {
	for value, want := range map[string][]string{
		"s3cret":                         nil,
		" s3cret ":                       nil,
		"line one\nline two\n\n":         nil,
		"\n\x80binary\r":                 nil,
		"\xff\xfe\x00\xd8binary":         nil, // it only begins like UTF-16
		"s3cret\n":                       {"ends in a newline"},
		"s3cret\r\n":                     {"ends in a newline"},
		"s3cret\r":                       {"carriage return"},
		"s3cret\n\n":                     {"blank line"},
		"s3cret\r\n \r\n":                {"blank line"},
		"\ns3cret":                       {"blank line"},
		"\ufeffs3cret":                   {"byte-order mark"},
		"\ufeffline one\nline two\n":     {"byte-order mark"},
		"\ufeffs3cret\r\n":               {"byte-order mark", "ends in a newline"},
		"\xff\xfes\x003\x00\r\x00\n\x00": {"UTF-16"},
		"\xfe\xff\x00s\x003":             {"UTF-16"},
	} {
		given := []byte(value)
		got := InvisibleBytes(given)
		if string(given) != value {
			t.Errorf("%q was changed to %q", value, given)
		}
		if len(got) != len(want) {
			t.Errorf("%q: got the warnings %q, want %q", value, got, want)
			continue
		}
		for i := range want {
			if !strings.Contains(got[i], want[i]) || strings.Contains(got[i], "s3cret") {
				t.Errorf("%q: got %q, want a warning about %q without the value", value, got[i], want[i])
			}
		}
	}
}
