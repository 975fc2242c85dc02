// Package leaktest lets tests search data for secrets in any common encoding.
package leaktest

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"strings"
)

// Encodings returns the forms in which a secret might appear. Its base64 form depends on its offset in the encoded
// data, so each of the three alignments is cut to the characters that the secret alone decides.
func Encodings(secret []byte) map[string][]byte {
	out := map[string][]byte{
		"raw": secret, "hex": []byte(hex.EncodeToString(secret)),
		"HEX": []byte(strings.ToUpper(hex.EncodeToString(secret))),
	}
	for name, enc := range map[string]*base64.Encoding{
		"base64": base64.RawStdEncoding, "base64url": base64.RawURLEncoding,
	} {
		for shift := range 3 {
			padded := append(make([]byte, shift), secret...)
			text := enc.EncodeToString(padded)
			from, to := (shift*8+5)/6, len(padded)*8/6
			out[fmt.Sprint(name, "+", shift)] = []byte(text[from:to])
		}
	}
	return out
}

// Find names the secrets that appear in data.
func Find(data []byte, secrets map[string][]byte) []string {
	var out []string
	for name, s := range secrets {
		for how, b := range Encodings(s) {
			if bytes.Contains(data, b) {
				out = append(out, name+" as "+how)
			}
		}
	}
	return out
}
