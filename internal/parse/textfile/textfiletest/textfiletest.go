// Package textfiletest saves a text in the ways in which editors and shells save it.
package textfiletest

import (
	"encoding/binary"
	"strings"
	"unicode/utf16"
)

// Forms returns the text, whose lines end with LF, in each form by its name. Every reader of files must take them all.
func Forms(text string) map[string][]byte {
	crlf := strings.ReplaceAll(text, "\n", "\r\n")
	return map[string][]byte{
		"plain":              []byte(text),
		"no last newline":    []byte(strings.TrimSuffix(text, "\n")),
		"empty lines around": []byte("\n" + text + "\n\n"),
		"CRLF":               []byte(crlf),
		"CR":                 []byte(strings.ReplaceAll(text, "\n", "\r")),
		"byte-order mark":    []byte("\ufeff" + text),
		"Notepad":            []byte("\ufeff" + crlf),
		"PowerShell":         UTF16("\ufeff"+crlf, binary.LittleEndian),
		"UTF-16, big endian": UTF16("\ufeff"+text, binary.BigEndian),
	}
}

// UTF16 encodes the text. It adds no byte-order mark.
func UTF16(text string, order binary.AppendByteOrder) (out []byte) {
	for _, u := range utf16.Encode([]rune(text)) {
		out = order.AppendUint16(out, u)
	}
	return out
}
