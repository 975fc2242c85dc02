package cli

import (
	"encoding/csv"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// wholeLists makes every list flag accept values of several lines. pflag silently drops all lines but the first, so
// $(cat selectors) would yield one selector, and the entry would match more workloads than intended.
func wholeLists(cmd *cobra.Command) {
	whole := func(f *pflag.Flag) {
		if list, ok := f.Value.(pflag.SliceValue); ok && f.Value.Type() == "stringSlice" {
			f.Value = &wholeList{Value: f.Value, SliceValue: list, flag: f}
			if f.DefValue == "[]" {
				f.DefValue = "" // which help leaves out, for values that the library does not know
			}
		}
	}
	cmd.Flags().VisitAll(whole)
	cmd.PersistentFlags().VisitAll(whole)
	for _, c := range cmd.Commands() {
		wholeLists(c)
	}
}

// wholeList parses values separated by commas or line breaks. A value that contains either is quoted, as in CSV.
type wholeList struct {
	pflag.Value
	pflag.SliceValue
	flag *pflag.Flag
}

func (l *wholeList) Set(text string) error {
	if text == "" {
		mark(l.flag, gotEmpty)
		return l.Value.Set(text)
	}
	r := csv.NewReader(strings.NewReader(text))
	r.FieldsPerRecord, r.TrimLeadingSpace = -1, true
	lines, err := r.ReadAll()
	if err != nil {
		return fmt.Errorf("%w. Separate values with commas or line breaks. Quote a value that contains a comma or a "+
			"quote as in CSV, such as \"a,\"\"b\"\"\"", err)
	}
	var values []string
	for _, line := range lines {
		values = append(values, line...)
	}
	if len(values) == 0 {
		return errors.New("the value contains only line breaks")
	}
	var one strings.Builder
	w := csv.NewWriter(&one)
	if err := w.Write(values); err != nil {
		return err
	}
	w.Flush()
	return l.Value.Set(one.String())
}
