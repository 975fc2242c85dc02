package clidoc

import (
	"testing"

	"github.com/spf13/cobra"
)

func TestAdviceCountsArguments(t *testing.T) {
	root, ban := &cobra.Command{Use: "p"}, &cobra.Command{
		Use: "ban", Args: cobra.ExactArgs(1), Run: func(*cobra.Command, []string) {},
	}
	ban.Flags().Bool("now", false, "")
	ban.Flags().String("why", "", "")
	root.AddCommand(ban)
	for line, right := range map[string]bool{
		"ban %s": true, "ban --why TEXT NAME, and wait": true, "ban NAME shuts it out": true, "ban web --now": true,
		"ban --now": false, "ban --why %s": false, "ban NAME OTHER": false, "ban %s --later": false,
		"ban": false, "ban shuts it out": false, "ban --now and wait": false, "ban, or wait": false,
	} {
		if fault := judgeCall(ban, nil, line, false); (fault == "") != right {
			t.Errorf("%s: fault = %q, want none: %t", line, fault, right)
		}
	}
	if judgeCall(ban, nil, "ban", true) == "" {
		t.Error("a finding's command passes without its argument, want a fault")
	}
}
