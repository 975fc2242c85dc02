package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

const devStartKey = "dev-start"

// devStart times countersign dev from its start until its command runs. The command prints the time.
func (b *bench) devStart(ctx context.Context) error {
	file := filepath.Join(b.dir, "access.yaml")
	records := "entries: [{spiffe_id: spiffe://dev.test/web, selectors: [agent:kind:join_token, unix:uid:1000]}]\n"
	if err := os.WriteFile(file, []byte(records), 0o600); err != nil {
		return err
	}

	var samples []float64
	for range b.n(20, 3) {
		cmd := exec.CommandContext(ctx, filepath.Join(b.bin, "countersign"),
			"dev", "--apply", file, "--", "date", "+%s%N")
		cmd.Stderr = b.stderr
		begin := time.Now()
		out, err := cmd.Output()
		if err != nil {
			return fmt.Errorf("running countersign dev: %w", err)
		}

		nanoseconds, err := strconv.ParseInt(strings.TrimSpace(string(out)), 10, 64)
		if err != nil {
			return fmt.Errorf("reading the command's output: %w", err)
		}
		samples = append(samples, ms(time.Unix(0, nanoseconds).Sub(begin)))
	}

	s := spreadOf(samples)
	b.result(devStartKey).add(check{got: s.max, bar: 1000}, "p50 %.0f ms, at most %.0f ms", s.p50, s.max)
	return nil
}
