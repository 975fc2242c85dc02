package yamlfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/internal/parse/textfile"
)

// Decode returns a file's text as the parser needs it, with the same lines. A comment may be in any encoding, so a byte
// that is not UTF-8 becomes U+FFFD, which the caller must refuse in a value.
func Decode(data []byte) ([]byte, error) {
	data, err := textfile.Decode(data)
	if err != nil {
		return nil, err
	}
	return fromJSON(bytes.ToValidUTF8(bytes.TrimSuffix(data, []byte("\x1a")), []byte("\ufffd"))), nil
}

// jsonEscape finds an escaped backslash, slash or surrogate pair.
var jsonEscape = regexp.MustCompile(`\\[\\/]|\\u[dD][89abAB]..\\u[dD][c-fC-F]..`)

// notInYAML reports whether the YAML parser refuses a character, or takes it for a line break.
func notInYAML(c rune) bool {
	return (0x7f <= c && c <= 0x9f) || c == 0x2028 || c == 0x2029 || c == 0xfffe || c == 0xffff
}

// fromJSON rewrites the parts of JSON that the YAML parser refuses or changes. The lines stay.
func fromJSON(data []byte) []byte {
	if !json.Valid(data) {
		return data
	}
	plain := make([]byte, 0, len(data))
	for _, c := range string(data) {
		switch {
		case c == '\t':
			plain = append(plain, ' ')
		case notInYAML(c):
			plain = fmt.Appendf(plain, `\u%04x`, c)
		default:
			plain = utf8.AppendRune(plain, c)
		}
	}
	return jsonEscape.ReplaceAllFunc(plain, func(escape []byte) []byte {
		var text string
		if json.Unmarshal(fmt.Appendf(nil, `"%s"`, escape), &text) != nil || text == `\` {
			return escape
		}
		return []byte(text)
	})
}

// Mistake is a fault of syntax.
type Mistake struct {
	Line int // 0: unknown
	Text string
}

// Documents yields each document that has content; its root is Content[0]. It ends at the first mistake, whose text
// may quote the file.
func Documents(text []byte) iter.Seq2[*yaml.Node, *Mistake] {
	return func(yield func(*yaml.Node, *Mistake) bool) {
		for d := yaml.NewDecoder(bytes.NewReader(text)); ; {
			var doc yaml.Node
			switch err := d.Decode(&doc); {
			case errors.Is(err, io.EOF):
				return
			case err != nil:
				yield(nil, mistakeOf(err))
				return
			case len(doc.Content) == 0 || IsNull(doc.Content[0]): // a --- at either end
			case !yield(&doc, nil):
				return
			}
		}
	}
}

func mistakeOf(err error) *Mistake {
	m := &Mistake{Text: strings.TrimPrefix(err.Error(), "yaml: ")}
	if rest, ok := strings.CutPrefix(m.Text, "line "); ok {
		number, why, _ := strings.Cut(rest, ": ")
		m.Line, _ = strconv.Atoi(number)
		m.Text = why
	}
	return m
}

// Slip finds the first line with a mistake that is hard to see, and that YAML blames on something else. keys holds
// the words that can only be keys, and may be nil.
func Slip(text string, keys map[string]bool) *Mistake {
	number := 0
	for line := range strings.SplitSeq(text, "\n") {
		number++
		line, _, _ = strings.Cut(line, "#")
		content := strings.TrimLeft(line, " \t")
		rest := strings.TrimLeftFunc(content, inKey)
		key := content[:len(content)-len(rest)]
		why := ""
		switch {
		case content == "":
		case strings.HasPrefix(content, "```"):
			why = "the line is a Markdown code fence. Remove it"
		case strings.Contains(line[:len(line)-len(content)], "\t") && !strings.HasPrefix(text, "{"):
			why = "the line is indented with a tab, but YAML needs spaces"
		case strings.ContainsFunc(line, IsInvisible):
			why = "the line has a no-break space or an invisible character, perhaps copied from a web page. Retype " +
				"the line"
		case !keys[key]: // other words may be a value that goes on, or a secret
		case len(rest) > 1 && rest[0] == ':' && rest[1] != ' ' && rest[1] != '\t':
			why = "a space is missing after the colon. Write \"" + key + ": VALUE\""
		case strings.HasPrefix(strings.TrimSpace(rest), "="):
			why = "YAML uses a colon instead of =. Write \"" + key + ": VALUE\""
		}
		if why != "" {
			return &Mistake{number, why}
		}
	}
	return nil
}

func inKey(r rune) bool { return r == '_' || unicode.IsLetter(r) || unicode.IsDigit(r) }

// IsInvisible reports whether a character looks like a space, or like nothing, and is no space to YAML.
func IsInvisible(r rune) bool { return r != ' ' && unicode.In(r, unicode.Zs, unicode.Cf) }
