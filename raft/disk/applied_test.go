package disk

import (
	"bytes"
	"os"
	"strings"
	"testing"
)

// TestAppliedFile reads the sample, writes the same bytes, and refuses the file of a newer release.
func TestAppliedFile(t *testing.T) {
	applied, err := os.ReadFile("testdata/applied")
	if err != nil {
		t.Fatal(err)
	}
	a, err := ParseApplied(applied)
	if err != nil || a != (Applied{31, 0x11cebc46}) || !bytes.Equal(a.Marshal(), applied) {
		t.Errorf("applied: %+v, %v", a, err)
	}
	if _, err := ParseApplied(bytes.Replace(applied, []byte("version 1"), []byte("version 2, new"), 1)); err == nil ||
		!strings.Contains(err.Error(), "version 2, but this release reads version 1") {
		t.Errorf("a newer applied: %v", err)
	}
}

// FuzzApplied checks that accepted input encodes to the same bytes.
func FuzzApplied(f *testing.F) {
	seeds(f)
	f.Fuzz(func(t *testing.T, b []byte) {
		if a, err := ParseApplied(b); err == nil && !bytes.Equal(a.Marshal(), b) {
			t.Fatalf("read %q, would write %q", b, a.Marshal())
		}
	})
}
