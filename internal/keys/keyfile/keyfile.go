// Package keyfile reads the forms in which people keep a 256-bit key: raw bytes, or text that a password manager can
// hold.
package keyfile

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"

	"countersign.io/countersign/internal/parse/textfile"
)

const (
	// KeyBytes is the length of a key.
	KeyBytes = 32
	// MaxBytes limits a key's file. It leaves room for hex with spaces, saved as UTF-16.
	MaxBytes = 1024
	// Forms says what Decode accepts, for messages. It names the encodings, because an editor does not show them. The
	// error of package textfile does not suit a key, since saving a damaged raw key as text would damage it further.
	Forms = "exactly 32 raw bytes, or those bytes as base64 (44 characters) or hex (64 digits), saved as UTF-8 or " +
		"as UTF-16 with a byte-order mark"
)

// Decode returns a copy of the key that a file holds, and whether it holds one.
//
// A file of exactly 32 bytes is the key itself, even if it looks like text, because earlier releases have used it so.
// No text form of a key is that short. A raw key with a line break after it is rejected instead of trimmed, since
// whatever added that byte may have changed others too.
//
// examples/ansible/backup-key.py applies the same rules where it compares key files.
func Decode(file []byte) (key []byte, ok bool) {
	if len(file) == KeyBytes {
		return bytes.Clone(file), true
	}
	if len(file) > MaxBytes {
		return nil, false
	}
	text, err := textfile.Value(file)
	if err != nil {
		return nil, false
	}

	digits := bytes.Join(bytes.Fields(text), nil) // od and xxd separate the digits, and wrap lines
	defer clear(digits)
	if key, err := hex.AppendDecode(nil, digits); err == nil && len(key) == KeyBytes {
		return key, true
	}

	text = bytes.TrimSuffix(text, []byte("="))
	for _, encoding := range []*base64.Encoding{base64.RawStdEncoding, base64.RawURLEncoding} {
		if key, err := encoding.AppendDecode(nil, text); err == nil && len(key) == KeyBytes {
			return key, true
		}
	}
	return nil, false
}
