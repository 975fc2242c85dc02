package member

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/checks/cause"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/rpc"
)

// examineNextStart warns if the settings on disk would keep the member from starting. A member reads them only once, so
// a mistake that is copied to every member would otherwise first show after a power cut.
func examineNextStart(ctx context.Context, x *checkup.Report, member, path string) {
	if path == "" || durable.IsStdin(path) {
		return
	}
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return // a pipe can be read only once
	}

	fault := firstFaultOfStart(ctx, path)
	if fault == nil {
		return
	}

	reason := redact.String(strings.Join(strings.Fields(fault.Error()), " "))
	addFinding(x, checkup.Warning, place.Member(member),
		"the member could not start with the settings that are now on its disk: "+rpc.ShortText(reason),
		"do not restart the member until this command passes on its machine: `countersign config check "+
			shellword.Quote(path)+"`")
	if loose, ok := errors.AsType[*durable.ModeError](fault); ok && x.Omitted == 0 {
		x.Findings[len(x.Findings)-1].Cause = &adminv1.Finding_Cause{
			Kind: cause.Effect, Key: cause.LooseFile(loose.Path),
		}
	}
}

func firstFaultOfStart(ctx context.Context, path string) error {
	c, err := config.LoadServer(path)
	if err != nil {
		return err
	}

	if faults, _ := Preflight(ctx, c, checkWritable); len(faults) > 0 {
		return faults[0]
	}
	return nil
}

// checkWritable says why this process cannot write in a directory, or create it. The process runs as the service's user
// and in its sandbox, so the kernel's answer is the one that a start would get.
func checkWritable(dir string) error {
	err := unix.Access(dir, unix.W_OK|unix.X_OK)
	if errors.Is(err, fs.ErrNotExist) && dir != filepath.Dir(dir) {
		return checkWritable(filepath.Dir(dir))
	}
	if err != nil {
		return &fs.PathError{Op: "cannot write in", Path: dir, Err: err}
	}
	return nil
}
