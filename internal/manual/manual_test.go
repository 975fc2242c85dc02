package manual

import (
	"fmt"
	"strings"
	"testing"
)

const sample = `# One
countersign in prose

    # a comment
    unknown first   # it's counted
    printf 'a b' | countersign secret put "$(id -un)" \
      --ttl 1h > out

    backup:
      dir: /x

~~~text
countersign audit checkpoint 1
~~~
## Two
~~~sh
psql 'a
  b'
kubectl exec -n countersign pod -- /countersign status
~~~
~~~
$ countersign seal status
its output
~~~
`

func TestParse(t *testing.T) {
	var got strings.Builder
	for _, l := range parse("p", strings.ReplaceAll(sample, "~~~", "```")) {
		fmt.Fprintf(&got, "%s %s %s %q\n", l.Where(), l.Heading, l.Text[:4], l.Calls("countersign"))
	}
	const want = `p:5 One unkn []
p:6 One prin [["secret" "put" "output" "--ttl" "1h"]]
p:17 Two psql []
p:19 Two kube [["status"]]
p:22 Two coun [["seal" "status"]]
`
	if got.String() != want {
		t.Errorf("got\n%swant\n%s", &got, want)
	}
}

func FuzzParse(f *testing.F) {
	f.Add(strings.ReplaceAll(sample, "~~~", "```"))
	f.Fuzz(func(t *testing.T, text string) {
		for _, l := range parse("p", text) {
			l.Calls("countersign")
			first, _, _ := strings.Cut(l.Text, "\n")
			if !strings.Contains(strings.Split(text, "\n")[l.Number-1], first) {
				t.Errorf("line %d is not %q", l.Number, first)
			}
		}
	})
}
