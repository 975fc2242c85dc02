// Package textfile turns a text file, as editors and shells save it, into plain UTF-8. Notepad writes a byte-order
// mark, the > of Windows PowerShell writes UTF-16, and both end lines with CRLF. Only the mark decides the encoding.
package textfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

const (
	mark             = "\ufeff"
	littleEndianMark = "\xff\xfe"
	bigEndianMark    = "\xfe\xff"
)

// decoder removes a byte-order mark, and converts UTF-16. It leaves all other bytes unchanged.
func decoder() transform.Transformer { return unicode.BOMOverride(transform.Nop) }

// Decode returns the text as UTF-8 without a byte-order mark, with LF at the end of each line. Line numbers stay as an
// editor shows them. Bytes of other encodings, such as a comment in Latin-1, pass unchanged.
//
// Decode never changes raw, and may return a part of it. Its errors quote nothing of the text, which may be a secret.
func Decode(raw []byte) ([]byte, error) {
	text, _, err := transform.Bytes(decoder(), raw)
	if err != nil {
		return nil, fmt.Errorf("decoding the text: %w", err)
	}
	if IsUTF16(raw) && !isWhole(text, raw) {
		return nil, errors.New("the file begins as UTF-16, but is cut off or continues in another encoding. Save it " +
			"as UTF-8")
	}
	if bytes.HasSuffix(raw, text) { // a caller that clears a key in raw must leave no copy of it
		clear(text)
		text = raw[len(raw)-len(text):]
	}

	text = bytes.TrimLeft(text, mark) // a tool that converts a file may add a second one
	if bytes.IndexByte(text, '\r') >= 0 {
		text = bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n"))
		for i, b := range text {
			if b == '\r' {
				text[i] = '\n'
			}
		}
	}

	if at := bytes.IndexByte(text, 0); at >= 0 {
		return nil, fmt.Errorf("line %d has a zero byte, so the file is UTF-16 without a byte-order mark, UTF-32, or "+
			"not text. Save it as UTF-8", 1+bytes.Count(text[:at], []byte("\n")))
	}
	return text, nil
}

// isWhole reports whether the text has all that its UTF-16 source had. The decoder silently replaces damage with
// U+FFFD, which would change a password. Only encoding the text again tells that from a U+FFFD in the source.
func isWhole(text, source []byte) bool {
	order := unicode.BigEndian
	if bytes.HasPrefix(source, []byte(littleEndianMark)) {
		order = unicode.LittleEndian
	}
	again, err := unicode.UTF16(order, unicode.IgnoreBOM).NewEncoder().Bytes(text)
	defer clear(again)
	return err == nil && bytes.Equal(again, source[len(littleEndianMark):])
}

// IsUTF16 reports whether a file begins with the byte-order mark of UTF-16.
func IsUTF16(head []byte) bool {
	return bytes.HasPrefix(head, []byte(littleEndianMark)) || bytes.HasPrefix(head, []byte(bigEndianMark))
}

// NewReader converts the encoding of a file that is too large for Decode. It keeps the line ends and turns damage into
// U+FFFD, so it suits only text that a hash or a signature protects.
func NewReader(r io.Reader) io.Reader { return transform.NewReader(r, decoder()) }

// Value returns the one value that a file holds, such as a token, without the white space around it.
func Value(raw []byte) ([]byte, error) {
	text, err := Decode(raw)
	return bytes.TrimSpace(text), err
}
