package deploy_test

import (
	"crypto/sha256"
	"encoding/hex"
	"os"
	"testing"
)

// TestPackagedSettingsAreAsReleased guards the files that the package installs in /etc. Almost every machine has
// replaced them. If a release changes one, even in a comment, dpkg stops the upgrade to ask which version to keep.
func TestPackagedSettingsAreAsReleased(t *testing.T) {
	for name, want := range map[string]string{
		"server.yaml": "abad7ed6af7ba9cad5ddd3a732ca4d9b39c3df18554b048444dbd046c382de5c",
		"agent.yaml":  "823c6df0eaced8d1aca1736e3de2c7650e8296d834ebf029e9c2b4b79fa3a418",
	} {
		data, err := os.ReadFile("../cmd/internal/admin/setup/defaults/" + name)
		if err != nil {
			t.Fatal(err)
		}

		if sum := sha256.Sum256(data); hex.EncodeToString(sum[:]) != want {
			t.Errorf("%s has the SHA-256 %x, want that of the released file, %s", name, sum, want)
		}
	}
}
