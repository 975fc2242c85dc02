package admin

import (
	"errors"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func TestReport(t *testing.T) {
	answer := &adminv1.ApplyResponse{
		Warnings: []string{"without a name"},
		Unlisted: []*adminv1.UnlistedRecord{{Kind: "intentions", Name: "allow from a to b", Key: "K"}},
		Changes: []*adminv1.RecordChange{{
			Change: "update", Kind: "entries", Name: "web", Place: "f:1:1", NeedsRole: "security", Refusal: "no",
			Fields: []*adminv1.FieldChange{{Field: "hint", Old: "a", New: "b\n# c"}}, Warnings: []string{"x", "z"},
			NamedWarnings: []*adminv1.Warning{
				{Name: "one", Text: "x", Blocks: true}, {Name: "two", Text: "y", Accepted: true},
				{Name: "three", Text: "z"},
			},
		}},
	}
	for format, want := range map[string]string{
		"table": `update entry web (f:1:1)
  - hint: a
  + hint: b?# c
  this change cannot be applied: no
Accepted warning: f:1:1: y [two]
Not in the files: intention allow from a to b (K, no owner)
0 to create, 1 to update, 0 to delete, 0 unchanged
`,
		"markdown": `### Rejected by '--strict': 0 to create, 1 to update, 0 to delete, 0 unchanged
**Warnings that stop '--strict'**
'''text
without a name
f:1:1: x [one]
'''
**Changes**
'''diff
! update entry web (f:1:1)
-   hint: a
+   hint: b?# c
    this change cannot be applied: no
'''
**Warnings that the files accept**
'''text
f:1:1: y [two]
'''
**Other warnings**
'''text
f:1:1: z [three]
'''
**Records that are not in the files**
'''text
intention allow from a to b (K, no owner)
'''
`,
	} {
		var a admin
		var cmd cobra.Command
		var out, errOut strings.Builder
		cmd.SetOut(&out)
		cmd.SetErr(&errOut)
		err := errors.Join(a.out.Set(format), a.reportChanges(&cmd, answer, true, identity.ErrPrecondition))
		got := strings.NewReplacer("`", "'", "\n\n", "\n").Replace(out.String())
		if got != want || !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("%s: got %v and\n%s\nwant\n%s", format, err, got, want)
		}
		if errOut.String() != "warning: without a name\nwarning: f:1:1: x [one]\nwarning: f:1:1: z [three]\n" {
			t.Errorf("%s: got the warnings\n%s", format, errOut.String())
		}
	}
}
