// Command pgo writes cmd/release.pgo, the CPU profile by which the compiler optimizes a release. It builds the programs
// with a profiler, runs some of the benchmarks on them, and merges the profiles of all members, agents and proxies.
// "make pgo" runs it in the project's root.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"
)

const target = "cmd/release.pgo"

// rows are the benchmarks that make the load.
const rows = `^(x509-batch|x509-single|jwt|cached-x509|cached-jwt|socket-.*|commits|` +
	`proxy-(connection|round-trip|http|grpc))$`

// profiler becomes a file of each program's package main. It writes a profile every two seconds, because the
// benchmarks kill their processes. The verb takes the folder.
const profiler = `package main

import (
	"bytes"
	"fmt"
	"os"
	"runtime/pprof"
	"time"
)

func init() {
	go func() {
		for {
			var profile bytes.Buffer
			if pprof.StartCPUProfile(&profile) != nil {
				return
			}
			time.Sleep(2 * time.Second)
			pprof.StopCPUProfile()
			name := fmt.Sprint(%q, "/", os.Getpid(), "-", time.Now().UnixNano())
			if os.WriteFile(name, profile.Bytes(), 0o644) == nil {
				os.Rename(name, name+".pprof")
			}
		}
	}()
}
`

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	err := run(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "pgo:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context) error {
	dir, err := os.MkdirTemp("", "cs-pgo-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	bin := filepath.Join(dir, "bin")
	if err := build(ctx, dir, bin); err != nil {
		return fmt.Errorf("building: %w", err)
	}
	if err := command(ctx, filepath.Join(bin, "bench"), "-bin", bin, "-only", rows); err != nil {
		return fmt.Errorf("running the benchmarks: %w", err)
	}
	files, err := filepath.Glob(filepath.Join(dir, "*.pprof"))
	if err != nil {
		return err
	}
	p, err := merge(files)
	if err != nil {
		return err
	}
	var out bytes.Buffer
	if err := p.Write(&out); err != nil {
		return err
	}
	fmt.Printf("%s: %d profiles, %d call sites, %d bytes\n", target, len(files), len(p.Sample), out.Len())
	return os.WriteFile(target, out.Bytes(), 0o644)
}

// build writes the programs of the benchmarks into bin. The product's two write their profiles into dir.
func build(ctx context.Context, dir, bin string) error {
	source, overlay := filepath.Join(dir, "profiler.go"), filepath.Join(dir, "overlay.json")
	replace, err := json.Marshal(map[string]any{"Replace": map[string]string{
		"cmd/countersign/profiler.go": source, "cmd/countersign-agent/profiler.go": source,
	}})
	if err := errors.Join(err, os.WriteFile(source, fmt.Appendf(nil, profiler, dir), 0o600),
		os.WriteFile(overlay, replace, 0o600)); err != nil {
		return err
	}
	return command(ctx, "go", "build", "-overlay", overlay, "-ldflags=-w", "-o", bin+"/", "./cmd/countersign",
		"./cmd/countersign-agent", "./integration/workload", "./integration/bench", "./integration/bench/node")
}

func command(ctx context.Context, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // the benchmarks then end their processes
	return cmd.Run()
}
