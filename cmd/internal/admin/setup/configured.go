package setup

import (
	"os"

	"countersign.io/countersign/internal/parse/input"
)

// MemberConfigured reports whether somebody has set a member up in a configuration file: the file exists, and is not
// the one that the package installs. A file that the caller cannot read counts as set up.
func MemberConfigured(file string) bool {
	if _, err := os.Stat(file); err != nil {
		return false
	}
	text, err := input.ReadFile(file, 1<<20)
	return err != nil || string(text) != defaultServer
}
