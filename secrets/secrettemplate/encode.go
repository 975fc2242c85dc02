package secrettemplate

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// The encodings, as templates and watch requests name them.
const (
	JSON       = "json"
	YAML       = "yaml"
	XML        = "xml"
	Properties = "properties"
	Shell      = "shell"
	URL        = "url"
	Base64     = "base64"
	Raw        = "raw"

	// rubyJSON replaces JSON and YAML in a Ruby file; see specialInRuby.
	rubyJSON = "json-ruby"
)

// specialInRuby is the space and all ASCII punctuation. Ruby would run #{...} in a string, and replace #$a and #@a. Any
// of these characters can also end a literal such as %q(...), which checkPosition cannot tell from the operator %.
const specialInRuby = " !\"#$%&'()*+,-./:;<=>?@[\\]^_`{|}~"

// isEncoding reports whether a template may name this encoding.
func isEncoding(encoding string) bool {
	return slices.Contains([]string{JSON, YAML, XML, Properties, Shell, URL, Base64, Raw}, encoding)
}

// Encode returns the encoded value, which may have at most limit bytes unless limit is 0. An unknown encoding, which
// only a newer client can name, counts as Raw. The error contains no part of the value.
func Encode(value []byte, encoding string, limit int) ([]byte, error) {
	needsText := slices.Contains([]string{JSON, rubyJSON, YAML, XML, Properties}, encoding)
	if needsText && !utf8.Valid(value) {
		return nil, errors.New("the value is not UTF-8 text. Use the encoding base64 for binary data")
	}
	switch encoding {
	case JSON, YAML:
		value = quote(string(value), "")
	case rubyJSON:
		value = quote(string(value), specialInRuby)
	case XML:
		if bytes.ContainsFunc(value, forbiddenInXML) {
			return nil, errors.New("the value has a control character that XML cannot hold. Use the encoding base64")
		}
		value = escapeXML(string(value))
	case Properties:
		value = escapeProperty(string(value))
	case Shell:
		if bytes.IndexByte(value, 0) >= 0 {
			return nil, errors.New("the value has a NUL byte, which a shell cannot hold. Use the encoding base64")
		}
		value = quoteForShell(value)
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
// U+FFFF stay as they are, because many YAML parsers reject surrogate pairs. The characters in special are
// written as their codes.
func quote(text, special string) []byte {
	out := []byte{'"'}
	for _, r := range text {
		switch {
		case strings.ContainsRune(special, r):
			out = fmt.Appendf(out, `\u%04x`, r)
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

// quoteForShell returns one word in single quotes. It also escapes the characters that are special in double quotes and
// here-documents. If checkShellPosition overlooks such a place, the value is then wrong, but it is not expanded.
func quoteForShell(value []byte) []byte {
	out := []byte{'\''}
	for _, b := range value {
		if strings.IndexByte("'\"$`\\", b) >= 0 {
			out = append(out, '\'', '\\', b, '\'')
		} else {
			out = append(out, b)
		}
	}
	return append(out, '\'')
}

// forbiddenInXML follows section 2.2 of XML 1.0. Not even a reference can stand for these characters.
func forbiddenInXML(r rune) bool {
	return (r < ' ' && r != '\t' && r != '\n' && r != '\r') || r == 0xfffe || r == 0xffff
}

// escapeXML returns text for an element or an attribute. Unlike package xml it writes only ASCII, so the result does
// not depend on the encoding that the file declares.
func escapeXML(text string) (out []byte) {
	for _, r := range text {
		if r < ' ' || r > '~' || strings.ContainsRune(`&<>"'`, r) {
			out = fmt.Appendf(out, "&#%d;", r)
		} else {
			out = append(out, byte(r))
		}
	}
	return out
}

// escapeProperty returns text for java.util.Properties. It writes only ASCII, because some programs read such a file as
// ISO 8859-1 and others as UTF-8.
func escapeProperty(text string) (out []byte) {
	for _, unit := range utf16.Encode([]rune(text)) {
		switch {
		case unit < ' ' || unit > '~':
			out = fmt.Appendf(out, `\u%04x`, unit)
		case strings.ContainsRune(`\ =:#!`, rune(unit)):
			out = append(out, '\\', byte(unit))
		default:
			out = append(out, byte(unit))
		}
	}
	return out
}
