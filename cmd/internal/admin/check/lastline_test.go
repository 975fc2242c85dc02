package check

import (
	"strings"
	"testing"
)

func TestLastLineOfAMachineIsNotTheClusters(t *testing.T) {
	const examined = ". Examined: only this machine and its agent, not the cluster"
	for severity, want := range map[string]string{
		"":     "No problems found",
		Notice: "No errors or warnings, 1 notice",
		Error:  "Needs attention: 1 error",
	} {
		r := &Report{ExaminedMachine: true}
		if severity != "" {
			r.Add(severity, "machine-agent", "here", "what", "todo")
		}
		if got := r.LastLine(); got != want+examined {
			t.Errorf("last line = %q, want %q", got, want+examined)
		}
	}
}

func TestLastLineNamesTheCluster(t *testing.T) {
	for machine, want := range map[bool]string{
		false: ". Examined: cluster example.org",
		true:  ". Examined: cluster example.org and this machine",
	} {
		r := &Report{Member: "ca-1", TrustDomain: "example.org", ExaminedMachine: machine}
		if got := r.LastLine(); !strings.HasPrefix(got, "Healthy") || !strings.HasSuffix(got, want) {
			t.Errorf("last line = %q, want the cluster's verdict and %q", got, want)
		}
	}
	if got := new(Report).LastLine(); got != "" {
		t.Errorf("last line = %q, want none if nothing was examined", got)
	}
}
