// Package dryrun lets the steps of a member's start run without their effects, so that the start and "config check"
// validate a configuration with the same code.
//
// Under a context from Begin, a step must create nothing, lock nothing, connect to nothing and try no PIN. For
// directories and locks it calls the functions of this package, which then only predict the result. Before any other
// effect it returns ErrStopped. The mode travels in the context, because it must reach every function that a step
// calls.
package dryrun

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/text/shellword"
)

// ErrStopped means that a step found no fault before the point at which it would have had an effect.
var ErrStopped = errors.New("a dry run stops here")

// StoredDataError is a mismatch between the configuration and the data on this machine. The same configuration may be
// right for another machine.
type StoredDataError struct{ Err error }

func (e StoredDataError) Error() string { return e.Err.Error() }
func (e StoredDataError) Unwrap() error { return e.Err }

// plan holds what the earlier steps would have done. Its keys come from resolve.
type plan struct {
	dirs  map[string]fs.FileMode
	locks map[string]bool
}

type planKey struct{}

func planOf(ctx context.Context) *plan {
	p, _ := ctx.Value(planKey{}).(*plan)
	return p
}

// Begin returns the context of a dry run, or continues the one that ctx has. Its steps must not run concurrently.
// prepared lists the directories that a service manager creates before the start.
func Begin(ctx context.Context, prepared ...string) context.Context {
	if !Active(ctx) {
		ctx = context.WithValue(ctx, planKey{}, &plan{dirs: map[string]fs.FileMode{}, locks: map[string]bool{}})
	}
	for _, dir := range prepared {
		planOf(ctx).makeDirs(dir, 0o700)
	}
	return ctx
}

// Active reports whether ctx belongs to a dry run.
func Active(ctx context.Context) bool { return planOf(ctx) != nil }

// maxLinks ends a loop of symbolic links, as Linux does.
const maxLinks = 40

// resolve follows the symbolic links in a path, so that each directory has one name. That includes a link whose target
// is missing, because an earlier step may create it.
func resolve(path string) string {
	links := 0
	var follow func(path string) string
	follow = func(path string) string {
		if target, err := filepath.EvalSymlinks(path); err == nil {
			return target
		}
		if filepath.Dir(path) == path {
			return path
		}
		parent := follow(filepath.Dir(path))
		target, err := os.Readlink(path)
		if err != nil || links == maxLinks {
			return filepath.Join(parent, filepath.Base(path))
		}
		links++
		if !filepath.IsAbs(target) {
			target = filepath.Join(parent, target)
		}
		return follow(filepath.Clean(target))
	}
	return follow(filepath.Clean(path))
}

func (p *plan) makeDirs(path string, mode fs.FileMode) {
	for path = resolve(path); p.dirs[path] == 0; path = filepath.Dir(path) {
		if _, err := os.Lstat(path); err == nil {
			return
		}
		p.dirs[path] = mode
	}
}

// checkParent fails unless the directory above path exists, or an earlier step would have created it.
func (p *plan) checkParent(path string) error {
	parent := filepath.Dir(filepath.Clean(path))
	if p.dirs[resolve(parent)] != 0 {
		return nil
	}
	_, err := os.Stat(parent)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("cannot create %s, because its parent directory is missing (%w). Correct the path, or "+
			"create the parent directory and let the service's user write to it", path, err)
	}
	return err
}

// PrivateDir is durable.PrivateDir, which a dry run only predicts.
func PrivateDir(ctx context.Context, path string) error {
	p := planOf(ctx)
	if p == nil {
		return durable.PrivateDir(path)
	}
	if _, err := os.Lstat(path); err == nil {
		return durable.PrivateDir(path) // which only checks what exists
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if mode := p.dirs[resolve(path)]; mode&0o077 != 0 {
		return fmt.Errorf("%w: %s must be private, but would be created with mode %04o to hold a socket. Move the "+
			"socket, or create the directory first as the service's user: `mkdir -p -m 0700 %s`",
			durable.ErrLoose, path, mode, shellword.Quote(path))
	}
	err := p.checkParent(path)
	p.makeDirs(path, 0o700) // also after a failure, so that it is not reported again for each path below
	return err
}

// WriteFile is durable.WriteFile, which a dry run only predicts.
func WriteFile(ctx context.Context, path string, data []byte, mode fs.FileMode) error {
	if p := planOf(ctx); p != nil {
		return p.checkParent(path)
	}
	return durable.WriteFile(path, data, mode)
}

// Lock is durable.Lock. A dry run ignores other processes, because the member may be running.
func Lock(ctx context.Context, path string) (io.Closer, error) {
	p := planOf(ctx)
	if p == nil {
		return durable.Lock(path)
	}
	if p.locks[resolve(path)] {
		return nil, fmt.Errorf("another setting already uses the directory %s. Choose a separate directory",
			filepath.Dir(path))
	}
	p.locks[resolve(path)] = true
	return io.NopCloser(nil), nil
}
