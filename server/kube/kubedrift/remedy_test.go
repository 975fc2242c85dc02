package kubedrift

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// If the definition's rules change and resourceAccepts does not, check may suggest a patch that Kubernetes rejects.
func TestResourceAcceptsFollowsTheDefinition(t *testing.T) {
	definition, err := os.ReadFile("../../../deploy/chart/crds/kubeclusters.yaml")
	if err != nil {
		t.Fatal(err)
	}
	_, field, _ := strings.Cut(string(definition), " defaultID:\n")
	field, _, _ = strings.Cut(field, " noDefaultID:")
	got := regexp.MustCompile(`(rule|pattern|enum|format|m..Length): .*`).FindAllString(field, -1)
	want := []string{
		"maxLength: 1024",
		"rule: self.matches('" + resourceID.String() + "') && self.contains('{k8s:ns}') && self.contains('{k8s:sa}')",
		`rule: "!self.matches('^/countersign(/|$)') && !self.matches('^/[{]')"`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("got the rules %q for defaultID, want those that resourceAccepts repeats: %q", got, want)
	}

	const pod = "/{k8s:ns}/{k8s:sa}"
	longest := "/" + strings.Repeat("a", 1023-len(pod)) + pod
	for id, want := range map[string]bool{
		"/k8s" + pod:           true,
		"/countersigned" + pod: true,
		longest:                true,
		longest + "a":          false,
		pod:                    false,
		"/countersign" + pod:   false,
		"/a/{k8s:image}" + pod: false,
		"/k8s/{k8s:ns}":        false,
		"/k8s/{k8s:sa}":        false,
	} {
		if got := resourceAccepts(id); got != want {
			t.Errorf("resourceAccepts(%q): got %t, want %t", id, got, want)
		}
	}
}
