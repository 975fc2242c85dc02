package secretfile

import (
	"strings"
	"testing"
)

func TestTooManyValues(t *testing.T) {
	for _, item := range []string{"0,", "- 0\n"} {
		_, err := Parse("f", []byte(strings.Repeat(item, 4_000_000)), Options{})
		if err == nil || !strings.Contains(err.Error(), "split it") {
			t.Errorf("a file full of %q: got %v, want a refusal of its size", item, err)
		}
	}
}
