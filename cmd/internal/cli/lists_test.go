package cli

import (
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestWholeLists(t *testing.T) {
	for name, test := range map[string]struct {
		args []string
		want []string
		err  string
	}{
		"one":    {args: []string{"-s", "k8s:ns:web"}, want: []string{"k8s:ns:web"}},
		"commas": {args: []string{"-s", "a,b", "-s", "c"}, want: []string{"a", "b", "c"}},
		"lines":  {args: []string{"-s", "k8s:ns:web\nk8s:sa:web\n"}, want: []string{"k8s:ns:web", "k8s:sa:web"}},
		"lines of Windows": {
			args: []string{"-s", "a\r\n\r\nb,c\r\n", "-s", "d"}, want: []string{"a", "b", "c", "d"},
		},
		"a quoted comma": {
			args: []string{"-s", `"unix:path:/a,b"` + "\nc"}, want: []string{"unix:path:/a,b", "c"},
		},
		// kept intact for later validation
		"a quoted line break":  {args: []string{"-s", "\"a\nb\",c"}, want: []string{"a\nb", "c"}},
		"empty":                {args: []string{"-s", ""}, err: "--selector is empty"},
		"line breaks":          {args: []string{"-s", "\n\n"}, err: "contains only line breaks"},
		"a quote by itself":    {args: []string{"-s", "a\nb\"c"}, err: "Separate values with commas or line breaks"},
		"a persistent flag":    {args: []string{"-p", "a\nb"}, want: []string{"a", "b"}},
		"the default replaced": {args: []string{"-d", "a\nb"}, want: []string{"a", "b"}},
	} {
		t.Run(name, func(t *testing.T) {
			var s, p, d []string
			root := &cobra.Command{Use: "program"}
			sub := &cobra.Command{Use: "sub", RunE: func(*cobra.Command, []string) error { return nil }}
			sub.Flags().StringSliceVarP(&s, "selector", "s", nil, "what it must have")
			sub.Flags().StringSliceVarP(&d, "default", "d", []string{"x"}, "with a default")
			root.PersistentFlags().StringSliceVarP(&p, "persistent", "p", nil, "of all commands")
			root.AddCommand(sub)
			var out strings.Builder
			code := Execute(root, append([]string{"sub"}, test.args...), io.Discard, &out)
			if test.err != "" {
				if code == 0 || !strings.Contains(out.String(), test.err) {
					t.Fatalf("exit %d: %s", code, &out)
				}
				return
			}
			got := slices.Concat(s, p)
			if strings.HasPrefix(name, "the default") {
				got = d
			}
			if code != 0 || !slices.Equal(got, test.want) {
				t.Errorf("exit %d, %q, want %q: %s", code, got, test.want, &out)
			}
			usage := sub.UsageString()
			if !strings.Contains(usage, "-s, --selector strings") || strings.Contains(usage, "[]") ||
				!strings.Contains(usage, "(default [x])") {
				t.Errorf("help has changed:\n%s", usage)
			}
		})
	}
}
