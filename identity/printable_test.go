package identity

import (
	"crypto/sha256"
	"encoding/hex"
	"testing"
	"unicode"
)

// The digest is that of the characters for which unicode.IsPrint holds in Go 1.26, with which 0.10.0 was built.
func TestPrintableCharactersAreFrozen(t *testing.T) {
	var printable []rune
	for r := range unicode.MaxRune + 1 {
		if IsPrintable(r) {
			printable = append(printable, r)
		}
	}
	const want = "092ac4a79b54597be48c18b81470e18e593c41fcb38b08c529c8f829ca01cc9a"
	digest := sha256.Sum256([]byte(string(printable)))
	if got := hex.EncodeToString(digest[:]); got != want {
		t.Errorf("got %d printable characters with the digest %s, want 148998 with %s", len(printable), got, want)
	}
	if got, want := Printable("\U0001f600 \U0001fae9\n"), "\U0001f600 ??"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
