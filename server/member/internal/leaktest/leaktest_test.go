package leaktest

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"strings"
	"testing"
)

// TestEncodingsAreFound: whatever stands before and after a secret, each way of writing it is found.
func TestEncodingsAreFound(t *testing.T) {
	secret := []byte("0123456789abcdef\xff\xfe\xfd\xfc+/+/\x00\x01")
	for before := range 7 {
		for after := range 4 {
			text := append(append(bytes.Repeat([]byte{0xa5}, before), secret...), bytes.Repeat([]byte{0x5a}, after)...)
			for how, b := range map[string]string{
				"raw": string(text), "hex": hex.EncodeToString(text), "HEX": strings.ToUpper(hex.EncodeToString(text)),
				"base64": base64.StdEncoding.EncodeToString(text), "base64url": base64.URLEncoding.EncodeToString(text),
			} {
				if found := Find([]byte(b), map[string][]byte{"s": secret}); len(found) == 0 {
					t.Errorf("%s with %d bytes before and %d after is not found", how, before, after)
				}
			}
			if found := Find(bytes.ReplaceAll(text, secret[:8], []byte("--------")),
				map[string][]byte{"s": secret}); len(found) > 0 {
				t.Errorf("found what is not there: %v", found)
			}
		}
	}
}
