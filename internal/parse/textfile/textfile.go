// Package textfile turns a text file, as editors and shells save it, into plain UTF-8. Notepad writes a byte-order
// mark, the > of Windows PowerShell writes UTF-16, and both end lines with CRLF.
package textfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"unicode/utf16"
	"unicode/utf8"
)

const mark = "\ufeff"

// Decode returns the text as UTF-8 without a byte-order mark, with LF at the end of each line. Line numbers stay as an
// editor shows them. Bytes of other encodings, such as a comment in Latin-1, pass unchanged.
//
// Decode never changes raw, and may return a part of it. Its errors quote nothing of the text, which may be a secret.
func Decode(raw []byte) ([]byte, error) {
	if bytes.HasPrefix(raw, []byte("\xff\xfe\x00\x00")) || bytes.HasPrefix(raw, []byte("\x00\x00\xfe\xff")) {
		return nil, errors.New("the file is saved as UTF-32. Save it as UTF-8")
	}
	text := raw
	if order := UTF16Order(raw); order != nil {
		var err error
		if text, err = fromUTF16(raw, order); err != nil {
			return nil, err
		}
	}
	for bytes.HasPrefix(text, []byte(mark)) { // a tool that converts a file may add a second one
		text = text[len(mark):]
	}
	if bytes.IndexByte(text, '\r') >= 0 {
		text = bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n"))
		for i, b := range text {
			if b == '\r' {
				text[i] = '\n'
			}
		}
	}
	if at := bytes.IndexByte(text, 0); at >= 0 {
		return nil, fmt.Errorf("line %d has a zero byte, so the file is not text or mixes encodings. Save it as UTF-8",
			1+bytes.Count(text[:at], []byte("\n")))
	}
	return text, nil
}

// UTF16Order recognises UTF-16 by its mark, or by two ASCII characters at the beginning. It returns nil for other text.
func UTF16Order(b []byte) binary.ByteOrder {
	ascii := func(c byte) bool { return c >= '\t' && c < utf8.RuneSelf }
	switch {
	case bytes.HasPrefix(b, []byte("\xff\xfe")), len(b) >= 4 && ascii(b[0]) && b[1] == 0 && ascii(b[2]) && b[3] == 0:
		return binary.LittleEndian
	case bytes.HasPrefix(b, []byte("\xfe\xff")), len(b) >= 4 && b[0] == 0 && ascii(b[1]) && b[2] == 0 && ascii(b[3]):
		return binary.BigEndian
	}
	return nil
}

func fromUTF16(raw []byte, order binary.ByteOrder) ([]byte, error) {
	damaged := errors.New("the file begins as UTF-16, but is cut off or continues in another encoding. Save it as " +
		"UTF-8")
	if len(raw)%2 != 0 {
		return nil, damaged
	}
	text := make([]byte, 0, len(raw)/2+len(mark))
	for ; len(raw) > 0; raw = raw[2:] {
		r := rune(order.Uint16(raw))
		if utf16.IsSurrogate(r) {
			if raw = raw[2:]; len(raw) == 0 {
				return nil, damaged
			}
			if r = utf16.DecodeRune(r, rune(order.Uint16(raw))); r == utf8.RuneError {
				return nil, damaged
			}
		}
		text = utf8.AppendRune(text, r)
	}
	return text, nil
}

// Value returns the one value that a file holds, such as a token, without the white space around it. A file that is
// not text comes back trimmed but otherwise unchanged, so that whoever checks the value refuses it.
func Value(raw []byte) []byte {
	if text, err := Decode(raw); err == nil {
		raw = text
	}
	return bytes.TrimSpace(raw)
}
