package main

import (
	"context"
	"debug/buildinfo"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
)

// installProgram copies a program in small pieces, as an installer does.
func installProgram(from, to string) error {
	linked, err := os.Open(from)
	if err != nil {
		return err
	}
	defer linked.Close()
	f, err := os.OpenFile(to, os.O_CREATE|os.O_WRONLY, 0o755)
	if err != nil {
		return err
	}
	copyBy(f, linked, 32<<10) // an incomplete copy does not start
	return f.Close()
}

// builtWithPGO reports whether the compiler optimized a program by a CPU profile.
func builtWithPGO(program string) (bool, error) {
	build, err := buildinfo.ReadFile(program)
	if err != nil {
		return false, fmt.Errorf("reading how the programs were built: %w", err)
	}
	return slices.ContainsFunc(build.Settings, func(s debug.BuildSetting) bool { return s.Key == "-pgo" }), nil
}

// binaries measures the programs that make build writes.
func (b *bench) binaries(ctx context.Context) error {
	dir := filepath.Join(b.dir, "released")
	cmd := exec.CommandContext(ctx, "make", "build", "BINDIR="+dir, "CGO_ENABLED=0", "TAGS=")
	cmd.Dir, cmd.Env = b.root, append(os.Environ(), "GOARCH=amd64")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building: %w\n%s", err, out)
	}
	r := b.result("binaries")
	for _, name := range []string{"countersign", "countersign-agent"} {
		file, err := os.Stat(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		build, err := buildinfo.ReadFile(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		mb := float64(file.Size()) / 1e6
		b.sample("Binary/"+name, 1, mb, "MB", float64(len(build.Deps)), "modules")
		r.add(check{}, "%s %.1f MB", name, mb)
		r.note("%s links %d modules", name, len(build.Deps))
	}
	return nil
}
