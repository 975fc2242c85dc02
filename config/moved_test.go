package config

import (
	"path"
	"strings"
	"testing"
)

func TestSocketDirectoryHoldsNothingPrivate(t *testing.T) {
	for _, private := range []string{DefaultAdminSocket, DefaultStateDir, DefaultCSIDir} {
		if strings.HasPrefix(private, path.Dir(DefaultAgentSocket)+"/") {
			t.Errorf("%s is in the directory of the Workload API socket, which containers mount", private)
		}
	}
}

func TestOtherStateDir(t *testing.T) {
	for configured, want := range map[string]string{
		DefaultStateDir:      FormerStateDir,
		FormerStateDir + "/": DefaultStateDir,
		"/run/second/agent":  "",
		"none":               "",
	} {
		if got := (&Agent{StateDir: configured}).OtherStateDir(); got != want {
			t.Errorf("with state_dir %s, the agent takes over %q, want %q", configured, got, want)
		}
	}
}
