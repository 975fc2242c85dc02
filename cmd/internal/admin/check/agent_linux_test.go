package check

import (
	"strings"
	"testing"
)

func TestAgentReach(t *testing.T) {
	const member, agent = 990, 991
	for _, row := range []struct {
		uid                                uint32
		capabilities, seccomp, level, text string
	}{
		{agent, "0000000000080000", "2", "", ""},
		{agent, "0000000000000000", "0", "", ""},
		{agent, "0000000000080000", "0", Warning, "filter"},
		{agent, "0000000000080004", "2", Warning, "CAP_DAC_READ_SEARCH"},
		{agent, "0000000000280000", "2", Warning, "0x200000"},
		{member, "0000000000000000", "2", Warning, "the member's user"},
		{0, "000001ffffffffff", "0", Notice, "root"},
	} {
		status := "Name:\tagent\nCapPrm:\t" + row.capabilities + "\nSeccomp:\t" + row.seccomp + "\n"
		if level, why := agentReach(row.uid, member, status); level != row.level || !strings.Contains(why, row.text) {
			t.Errorf("%+v: %s: %s", row, level, why)
		}
	}
}
