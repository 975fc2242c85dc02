package conventions

import (
	"go/build/constraint"
	"slices"
	"testing"
)

const cloudGuard = "internal/keys/cloudguard"

// needsTag reports whether a file is built with a tag, and not without it.
func needsTag(t *testing.T, s source, tag string) bool {
	if len(s.file.Comments) == 0 || !constraint.IsGoBuild(s.file.Comments[0].List[0].Text) {
		return false
	}
	expr, err := constraint.Parse(s.file.Comments[0].List[0].Text)
	if err != nil {
		t.Fatalf("cannot parse the build constraint of %s: %v", s.path, err)
	}
	return expr.Eval(func(name string) bool { return name == tag }) && !expr.Eval(func(string) bool { return false })
}

func TestCloudCodeImportsTheGuard(t *testing.T) {
	for _, tag := range []string{"aws", "gcp", "azure"} {
		guarded := map[string]bool{}
		for _, s := range sources(t) {
			if s.pkg != cloudGuard && needsTag(t, s, tag) {
				guarded[s.pkg] = guarded[s.pkg] || (!s.test && slices.Contains(imports(s), cloudGuard))
			}
		}
		if len(guarded) == 0 {
			t.Errorf("found no file with the tag %s, want several", tag)
		}
		for pkg, ok := range guarded {
			if !ok {
				t.Errorf("package %s has code for the tag %s, so a file with that tag must import %s",
					pkg, tag, cloudGuard)
			}
		}
	}
}
