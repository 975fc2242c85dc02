package identity

import (
	"errors"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func TestContainerAndGroupSelectors(t *testing.T) {
	digest := "sha256:" + strings.Repeat("ab", 32)
	for text, want := range map[string]string{
		"docker:label:app:web":                    "",
		"docker:label:url:https://a.example":      "",
		"docker:label:flag:":                      "",
		"docker:image_id:nginx:1.27":              "",
		"docker:image_config_digest:" + digest:    "",
		"unix:supplementary_gid:27":               "",
		"unix:supplementary_group:ssl-cert":       "",
		"k8s:container-name:side-car":             "",
		"k8s:container-image:nginx@" + digest:     "",
		"docker:label:app=web":                    "KEY:VALUE",
		"docker:label::web":                       "KEY:VALUE",
		"docker:label:app:a\nb":                   "control characters",
		"docker:env:A=b":                          "unknown kind",
		"docker:image_id:nginx:*":                 "without wildcards",
		"docker:image_config_digest:abababababab": "full image ID",
		"unix:supplementary_gid:sudo":             "a numeric group ID",
		"unix:supplementary_gid:027":              "a numeric group ID",
		"k8s:container-name:Web":                  "a container name",
	} {
		sel, err := ParseSelector(text)
		if want != "" {
			if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), want) {
				t.Errorf("%q: got %v, want %q", text, err, want)
			}
			continue
		}
		if err != nil || !sel.OfContainerOrGroup() || sel.Proven() != strings.HasPrefix(text, "k8s:") {
			t.Errorf("%q: proven %t, %v", text, sel.Proven(), err)
		}
		if _, err := ParseTemplate("{" + sel.Name() + "}"); err == nil {
			t.Errorf("%s is a placeholder", sel.Name())
		}
	}
}

func TestDockerEntryNamesItsAgents(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	e := &Entry{SPIFFEID: "spiffe://example.org/web", Selectors: []Selector{"docker:label:app:web"}}
	if err := CheckEntry(td, e); err == nil || !strings.Contains(err.Error(), "which nodes it applies to") {
		t.Errorf("got %v", err)
	}
	e.Selectors = []Selector{"agent:kind:join_token", "docker:label:app:web"}
	if err := CheckEntry(td, e); err != nil || !e.ProcessesOnly() {
		t.Errorf("for processes only: %t, %v", e.ProcessesOnly(), err)
	}
}
