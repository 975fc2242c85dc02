package configcheck

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/internal/durable"
)

func TestAgentWarnsOfStateOnDisk(t *testing.T) {
	warns := map[string]bool{"/proc/absent/state": true, "none": false} // /proc is a tmpfs nowhere
	if memory, _ := durable.OnMemory("/dev/shm"); memory {
		warns["/dev/shm/absent/state"] = false
	}
	for dir, want := range warns {
		file := filepath.Join(t.TempDir(), "agent.yaml")
		text := "version: 1\nattest: {join_token_file: /nowhere/token}\nstate_dir: " + dir + "\n"
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		r, err := Agent(file)
		if err != nil {
			t.Fatal(err)
		}
		if slices.ContainsFunc(r.Warnings, func(w string) bool { return strings.HasPrefix(w, "state_dir: ") }) != want {
			t.Errorf("state_dir %s: got %q, want a warning: %t", dir, r.Warnings, want)
		}
	}
}
