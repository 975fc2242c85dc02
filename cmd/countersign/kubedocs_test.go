package main

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// TestKubernetesPageCommands checks that the commands and flags in the examples of docs/KUBERNETES.md exist. It covers
// the examples that no integration test runs, such as those for a second cluster.
func TestKubernetesPageCommands(t *testing.T) {
	raw, err := os.ReadFile("../../docs/KUBERNETES.md")
	if err != nil {
		t.Fatal(err)
	}
	page := strings.ReplaceAll(string(raw), "\\\n", "")
	page = regexp.MustCompile(`\$\(.*?\)`).ReplaceAllString(page, "output")
	lines := regexp.MustCompile(`(?m)(?:^    |-- /)countersign ([^|#\n\x60]+)`).FindAllStringSubmatch(page, -1)
	if len(lines) < 10 {
		t.Fatalf("found only %d commands", len(lines))
	}
	for _, line := range lines {
		cmd, args, err := newRoot().Find(strings.Fields(line[1]))
		if err != nil || cmd.HasSubCommands() {
			t.Errorf("countersign %s: no such command: %v", line[1], err)
		} else if err := cmd.ParseFlags(args); err != nil {
			t.Errorf("countersign %s: %v", line[1], err)
		}
	}
}
