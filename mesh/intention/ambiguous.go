package intention

import (
	"regexp"
	"strconv"
	"strings"

	"countersign.io/countersign/identity"
)

// Servers read a path such as /api/queues/%2F or /shop/cart;a=b in different ways. But only a dot segment can undo the
// segments before it. Without one, every reading begins with the path's plain leading segments.

// leadOf returns the decoded plain segments with which an ambiguous path begins, up to and including a slash. It
// returns "" if the path could name anything.
func leadOf(raw string) string {
	if !strings.HasPrefix(raw, "/") || mayHaveDotSegment(raw) {
		return ""
	}
	lead := []byte{'/'}
	for {
		end := strings.IndexByte(raw[1:], '/') + 1
		if end == 0 {
			return string(lead)
		}
		segment, plain := identity.DecodeRequestPath(raw[:end+1])
		if !plain || strings.ContainsAny(segment, "?#") {
			return string(lead)
		}
		lead, raw = append(lead, segment[1:]...), raw[end:]
	}
}

// dotSegment matches dots that are not clearly part of a name, whatever a server takes for a separator or ignores. It
// also matches any escape in the form %u002e.
var dotSegment = regexp.MustCompile(`\.\.([^\w.~-]|$)|[^\pL\pN_.~-]\.([^\pL\pN_.~-]|$)|%[uU][[:xdigit:]]{4}`)

// mayHaveDotSegment reports whether the path has a dot segment after any number of decodings. In doubt it has one.
func mayHaveDotSegment(path string) bool {
	const maxDecodings = 4
	// Unicode's normal forms or IDNA turn these into dots.
	otherDots := strings.NewReplacer("\u2024", ".", "\u2025", "..", "\u2026", "...", "\u3002", ".", "\ufe12", ".",
		"\ufe19", "...", "\ufe30", "..", "\ufe52", ".", "\uff0e", ".", "\uff61", ".")
	for range maxDecodings + 1 {
		if dotSegment.MatchString(otherDots.Replace(path)) || hasOverlongUTF8(path) {
			return true
		}
		decoded := unescape(path)
		if decoded == path {
			return false
		}
		path = decoded
	}
	return true
}

// hasOverlongUTF8 reports whether a lax decoder could find an ASCII character in other bytes, as in %c0%ae.
func hasOverlongUTF8(s string) bool {
	for i := range len(s) - 1 {
		if s[i] == 0xc0 || s[i] >= 0xe0 && s[i+1] == 0x80 && strings.IndexByte("\xe0\xf0\xf8\xfc", s[i]) >= 0 {
			return true
		}
	}
	return false
}

// unescape decodes the valid escapes. Unlike url.PathUnescape it keeps the others, as lenient servers do.
func unescape(s string) string {
	out := make([]byte, 0, len(s))
	for i := 0; i < len(s); i++ {
		c := s[i]
		if c == '%' && i+2 < len(s) {
			if n, err := strconv.ParseUint(s[i+1:i+3], 16, 8); err == nil {
				c, i = byte(n), i+2
			}
		}
		out = append(out, c)
	}
	return string(out)
}
