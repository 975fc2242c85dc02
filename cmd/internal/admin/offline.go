//go:build linux

package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"sync"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/configcheck"
	"countersign.io/countersign/cmd/internal/otlp"
	"countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/member"
)

// preflight adds what a member's start would find to a report.
func preflight(ctx context.Context, r *configcheck.Report) error {
	if r.Member == nil {
		r.NotChecked = append(r.NotChecked, "whether the agent can start. To check that, run: `countersign-agent "+
			"config check "+shellword.Quote(r.File)+"`")
		return nil
	}
	r.NotChecked = append(r.NotChecked,
		"keys in an HSM, a KMS or Vault, whether the join token is still valid, and the stored state")
	return service.Inspect(ctx, "countersign", r.File, r.Member.DataDir, func(v service.View) error {
		faults, doubts := member.Preflight(dryrun.Begin(ctx, v.Prepared...), r.Member, v.Writable)
		// A member that cannot sign is of no use although it starts, so an upgrade must not restart it.
		if err := member.CheckUpstreamFiles(ctx, r.Member); errors.Is(err, fs.ErrNotExist) {
			doubts = append(doubts, err)
		} else if err != nil {
			faults = append(faults, err)
		}
		if err := otlp.Validate(r.Member.Traces); err != nil {
			faults = append(faults, err)
		}
		if shared := r.Member.SharedFile; shared != "" { // root has read it, but the member's user must too
			if _, err := input.ReadFile(shared, 1<<20); err != nil {
				faults = append(faults, fmt.Errorf("shared_file: %w. Let the member's user read the file", err))
			}
		}
		return r.Judge(faults, doubts, v.Exact)
	})
}

// asOwner runs a command that opens a member's files as the member's user, if root calls it.
func (use fileUse) asOwner(cmd *cobra.Command, run func() error) error {
	if use == 0 {
		return run()
	}
	file := cmd.Flag("config").Value.String()
	if info, err := os.Stat(file); err != nil || !info.Mode().IsRegular() { // a pipe cannot be read twice
		return run()
	}
	c, err := config.LoadServer(file)
	if err != nil {
		return run() // which reports it, if it needs the file
	}

	asCaller := sync.OnceValue(run)
	var stdin io.Reader = os.Stdin
	switch use {
	case createsFiles:
		if err := service.MakeStateDir(cmd.Context(), "countersign", file, c.DataDir); err != nil {
			return err
		}
	case readsFiles: // it leaves nothing behind, and may need root's files and environment
		if flag := cmd.Flag("key"); flag != nil && flag.Value.String() == "-" { // both attempts need the key
			key, err := cli.ReadKey("--key", "-", cmd.InOrStdin())
			if err != nil {
				return err
			}
			defer clear(key)
			cmd.SetIn(bytes.NewReader(key))
			stdin = bytes.NewReader(key)
		}
		if err := asCaller(); !errors.Is(err, durable.ErrLoose) {
			return err
		}
	}
	return service.RunAsOwner(cmd.Context(), c.DataDir, stdin, asCaller)
}
