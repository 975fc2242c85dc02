package admin

import (
	"strings"
	"testing"

	"countersign.io/countersign/cmd/internal/cli"
)

func TestReadersRefuseMillionsOfTinyValues(t *testing.T) {
	text := `{"entries":[` + strings.Repeat("{},", 1_100_000) + "{}]}"
	for _, line := range []string{"import spire", "import consul --trust-domain example.org", "inject"} {
		var out strings.Builder
		root := newRoot()
		root.SetIn(strings.NewReader(text))
		code := cli.Execute(root, strings.Fields(line+" -f -"), &out, &out)
		if code != 2 || !strings.Contains(out.String(), "too many values") {
			t.Errorf("%s: exit %d with %.200q, want a refusal of its size", line, code, &out)
		}
	}
}
