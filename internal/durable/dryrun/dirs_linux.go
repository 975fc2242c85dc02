package dryrun

import (
	"context"
	"io/fs"

	"countersign.io/countersign/internal/durable"
)

// MakeDirs is durable.MakeDirs. A dry run only remembers the directories for its later steps.
func MakeDirs(ctx context.Context, path string, mode fs.FileMode) error {
	if p := planOf(ctx); p != nil {
		p.makeDirs(path, mode)
		return nil
	}
	return durable.MakeDirs(path, mode)
}
