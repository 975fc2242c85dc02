package configcheck

import (
	"fmt"
	"path/filepath"

	"countersign.io/countersign/internal/durable"
)

// needMemory warns of a folder that is, or would be created, on a disk.
func (r *Report) needMemory(setting, path, advice string) {
	existing := path
	for missing(existing) && existing != filepath.Dir(existing) {
		existing = filepath.Dir(existing)
	}
	if memory, err := durable.OnMemory(existing); err == nil && !memory {
		r.Warnings = append(r.Warnings, fmt.Sprintf(
			"%s: %s is not on a tmpfs on this machine, so the agent would not start here. %s", setting, path, advice))
	}
}
