package identity

import (
	"strings"
	"testing"
)

func TestDNSReasonsAreTrue(t *testing.T) {
	for name, want := range map[string]string{
		"a." + strings.Repeat("b", 64):  "label 2 is too long (64 characters",
		strings.Repeat("a.", 127) + "a": "too long (255 characters",
		"web.prod.":                     "begins or ends with a dot",
		"web-.prod":                     "ends with a hyphen",
		"web.*.svc":                     "a wildcard",
		"web_1.prod":                    "letters, digits, hyphens and dots",
	} {
		if err := ParseDNSName(name); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", name, err, want)
		}
	}
}

func TestARuleNeedsTheScheme(t *testing.T) {
	for text, suggested := range map[string]bool{
		"example.org/shop/*": true, "example.org/web": true, "example.org": false, "prod/web": false,
	} {
		_, err := ParsePattern(text)
		if err == nil || strings.Contains(err.Error(), "full SPIFFE ID, spiffe://"+text) != suggested {
			t.Errorf("%s: %v", text, err)
		}
	}
}
