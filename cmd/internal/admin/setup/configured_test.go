package setup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestAgentConfigured(t *testing.T) {
	dir := t.TempDir()
	file, token := filepath.Join(dir, "agent.yaml"), filepath.Join(dir, "agent.token")
	installed := strings.Replace(defaultAgent, "/etc/countersign/agent.token", token, 1)
	if agentDiffers(file, installed) {
		t.Error("an absent file counts as an agent")
	}

	for _, c := range []struct {
		name, file, text string
		want             bool
	}{
		{"the package's file", file, installed, false},
		{"other comments", file, "# From an earlier release.\n" + installed, false},
		{"what init writes", file, installed + newAgentSettings, true},
		{"a mistake", file, installed + "helth: x\n", true},
		{"the package's file again", file, installed, false},
		{"the package's file with a token", token, "token", true},
	} {
		if err := os.WriteFile(c.file, []byte(c.text), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := agentDiffers(file, installed); got != c.want {
			t.Errorf("%s: counts as an agent = %t, want %t", c.name, got, c.want)
		}
	}
}
