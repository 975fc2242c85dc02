package secrettemplate

import (
	"encoding/base64"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// The encodings, as templates and watch requests name them.
const (
	JSON   = "json"
	YAML   = "yaml"
	URL    = "url"
	Base64 = "base64"
	Raw    = "raw"
)

// isEncoding reports whether there is an encoding of this name.
func isEncoding(encoding string) bool {
	return slices.Contains([]string{JSON, YAML, URL, Base64, Raw}, encoding)
}

// addsQuotes reports whether an encoding puts quotes around the value.
func addsQuotes(encoding string) bool { return encoding == JSON || encoding == YAML }

// Encode returns the encoded value, which may have at most limit bytes unless limit is 0. An unknown encoding, which
// only a newer client can name, counts as Raw. The error contains no part of the value.
func Encode(value []byte, encoding string, limit int) ([]byte, error) {
	switch encoding {
	case JSON, YAML:
		if !utf8.Valid(value) {
			return nil, errors.New("the value is not UTF-8 text. Use the encoding base64 for binary data")
		}
		value = quote(string(value))
	case URL: // "+" stands for a space only in a query
		value = []byte(strings.ReplaceAll(url.QueryEscape(string(value)), "+", "%20"))
	case Base64:
		value = base64.StdEncoding.AppendEncode(nil, value)
	}
	if limit > 0 && len(value) > limit {
		return nil, fmt.Errorf("the encoded value is too large (the limit for each placeholder of this template is "+
			"%d bytes). Give the secret a file of its own", limit)
	}
	return value, nil
}

// quote returns a string on one line that JSON and YAML read alike. Package json would not do, because it leaves
// characters unescaped that YAML rejects, such as DEL, or takes for a line break, such as U+0085. Characters above
// U+FFFF stay as they are, because many YAML parsers reject surrogate pairs.
func quote(text string) []byte {
	out := []byte{'"'}
	for _, r := range text {
		switch {
		case r == '"' || r == '\\':
			out = append(out, '\\', byte(r))
		case r == '\n':
			out = append(out, `\n`...)
		case r <= 0xffff && !unicode.IsPrint(r):
			out = fmt.Appendf(out, `\u%04x`, r)
		default:
			out = utf8.AppendRune(out, r)
		}
	}
	return append(out, '"')
}
