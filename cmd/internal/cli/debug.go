package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/internal/text/prose"
)

// DebugHelp is the part of their description that the debug commands of both programs share.
const DebugHelp = `The archive holds sampled CPU, heap and goroutine profiles for go tool pprof, metrics, status, findings, and the settings
without secrets. It never holds memory, the environment or the command line. Only its owner can read FILE, which must not
exist yet. A part that cannot be collected is named in a warning and in index.json, and the rest is saved. After Ctrl-C or
a lost connection, the command saves what has arrived, and fails.`

// Debug holds the flags that the debug commands share.
type Debug struct {
	Duration time.Duration
	file     string
}

// Flags adds --duration and --write.
func (d *Debug) Flags(cmd *cobra.Command) {
	cmd.Flags().DurationVar(&d.Duration, "duration", diagnostics.DefaultDuration,
		"how long to profile the CPU, 1s to 10m")
	cmd.Flags().StringVar(&d.file, "write", "", "the .tar.gz `FILE` to save, or - for standard output")
}

// WriteJSON writes what -o json prints.
func WriteJSON(w io.Writer, v any) error { return printDocument(w, v, false) }

// AddPart takes a part that has arrived.
type AddPart func(diagnostics.Part) error

var errInterrupted = errors.New("interrupted")

// Save runs collect, and saves the parts that it adds, even if it then fails.
func (d *Debug) Save(cmd *cobra.Command, out *Output, collect func(AddPart) error) error {
	if err := diagnostics.CheckDuration(d.Duration); err != nil {
		return err
	}
	if !signal.Ignored(syscall.SIGHUP) { // a lost terminal counts as Ctrl-C, but not under nohup
		ctx, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP)
		defer stop()
		defer cmd.SetContext(cmd.Context())
		cmd.SetContext(ctx)
	}
	file, err := d.create(cmd)
	if err != nil {
		return err
	}
	var archive diagnostics.Archive
	stop := Working(cmd.ErrOrStderr(), fmt.Sprintf("capturing for %v", d.Duration))
	failure := collect(archive.Add)
	stop()
	if cmd.Context().Err() != nil {
		failure = errInterrupted
	}
	reason := "the process did not send it"
	if failure != nil {
		reason = redact.String(failure.Error())
	}
	index := archive.Index(reason)
	switch {
	case archive.Empty():
		if file != nil {
			file.Close()
			os.Remove(d.file)
		}
		if failure == nil {
			failure = fmt.Errorf("%w: the process sent no diagnostic data", identity.ErrUnavailable)
		}
		return failure
	case file == nil:
		err = archive.Write(cmd.OutOrStdout(), index)
	default:
		if err = errors.Join(archive.Write(file, index), file.Close()); err != nil {
			os.Remove(d.file)
		}
	}
	if err != nil {
		return fmt.Errorf("writing the archive: %w", err)
	}
	return d.report(cmd, out, index, reason, failure)
}

// create claims the file before the capture, so that nobody waits for one that cannot be saved. It returns nil for
// standard output.
func (d *Debug) create(cmd *cobra.Command) (*os.File, error) {
	switch {
	case d.file == "":
		return nil, usage(cmd, errors.New("--write FILE is required"))
	case d.file == "-" && IsTerminal(cmd.OutOrStdout()):
		return nil, fmt.Errorf("%w: cannot write the archive to a terminal. Redirect the output to a file. If you "+
			"use kubectl exec, omit -t", identity.ErrInvalid)
	case d.file == "-":
		return nil, nil
	}
	file, err := os.OpenFile(d.file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return nil, fmt.Errorf("%w: %s. Choose another file name, or delete the file", identity.ErrExists, d.file)
	} else if err != nil {
		return nil, fmt.Errorf("%w. Choose another file, or use --write - and redirect the output", err)
	}
	return file, nil
}

// report names the gaps. Those that failure has caused, with its reason, come together in the error.
func (d *Debug) report(cmd *cobra.Command, out *Output, index diagnostics.Index, reason string, failure error) error {
	var lost []string
	for _, gap := range index.Missing {
		if failure != nil && gap.Reason == reason {
			lost = append(lost, gap.Name)
		} else {
			Messagef(cmd.ErrOrStderr(), "warning: the archive lacks %s: %s", gap.Name, gap.Reason)
		}
	}
	if d.file != "-" {
		saved := struct {
			File string `json:"file"`
			diagnostics.Index
		}{d.file, index}
		if err := out.Print(cmd.OutOrStdout(), saved, func() Table {
			return Table{Rows: [][]string{{fmt.Sprintf("Saved %s in %s.",
				prose.Count(len(index.Parts), "part", "parts"), d.file)}}}
		}); err != nil {
			return err
		}
	}
	if len(lost) > 0 {
		return fmt.Errorf("%w; the archive was saved without %s", failure, strings.Join(lost, ", "))
	}
	return failure
}

// Receive runs a capture with two time limits. The first part must come within timeout, so that a process that hangs is
// reported soon. The others have the capture's time besides. A timeout of zero means none.
func (d *Debug) Receive(ctx context.Context, timeout time.Duration, add AddPart,
	capture func(context.Context, AddPart) error) error {
	if timeout <= 0 {
		return capture(ctx, add)
	}
	late := fmt.Errorf("%w: the process did not answer within --timeout. It may be suspended, or still starting. "+
		"Check its log, and /ready on its health port", identity.ErrUnavailable)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	limit, begun := time.AfterFunc(timeout, func() { cancel(late) }), false
	defer limit.Stop()
	err := capture(ctx, func(p diagnostics.Part) error {
		if !begun {
			begun = true
			limit.Reset(d.Duration + diagnostics.MaxOverhead + timeout)
		}
		return add(p)
	})
	if err != nil && errors.Is(context.Cause(ctx), late) {
		return late
	}
	return err
}
