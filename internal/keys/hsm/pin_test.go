package hsm

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func readPINFrom(t *testing.T, content string) (string, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "pin")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	pin, err := URI{PINSource: path}.ReadPIN()
	return string(pin), err
}

func TestPINKeepsItsBytes(t *testing.T) {
	for file, want := range map[string]string{
		"12\r\n": "12", "1\r2\n": "1\r2", "\ufeff12\n": "\ufeff12", "\xff\xfe12": "\xff\xfe12", " 12 ": " 12 ",
		"\xff\xfe1\x002\x00\r\x00\n\x00": "12",
	} {
		if got, err := readPINFrom(t, file); err != nil || got != want {
			t.Errorf("%q: %q, %v, want %q", file, got, err, want)
		}
	}
}

// A login begins with ReadPIN, so these files use up none of the token's tries.
func TestPINThatCannotBeDecoded(t *testing.T) {
	for file, says := range map[string]string{
		"1\x002\x00\n\x00": "UTF-16 without a byte-order mark",
		"\xff\xfe1\x002":   "cut off",
	} {
		if got, err := readPINFrom(t, file); !errors.Is(err, ErrPIN) || !strings.Contains(err.Error(), says) {
			t.Errorf("%q: %q, %v, want an error with %q", file, got, err, says)
		}
	}
}
