package cli

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/diagnostics"
)

func TestDebugSavesWhatHasArrived(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	var stdout, stderr strings.Builder
	cmd := &cobra.Command{}
	cmd.SetContext(ctx)
	cmd.SetOut(&stdout)
	cmd.SetErr(&stderr)
	d := Debug{Duration: time.Second, file: filepath.Join(t.TempDir(), "a.tar.gz")}
	err := d.Save(cmd, &Output{}, func(add AddPart) error {
		interrupt()
		return errors.Join(add(diagnostics.Part{Name: "process.json", Data: []byte("{}")}),
			add(diagnostics.Part{Name: "metrics-before.txt", Error: "stuck\x1b[2J"}), ctx.Err())
	})
	if !errors.Is(err, errInterrupted) || !strings.Contains(err.Error(), "cpu.pprof") ||
		strings.Contains(err.Error(), "process.json") {
		t.Errorf("got %v", err)
	}
	if got := stderr.String(); !strings.Contains(got, "lacks metrics-before.txt: stuck") ||
		strings.Contains(got, "\x1b") {
		t.Errorf("the warnings are %q", got)
	}
	if info, err := os.Stat(d.file); err != nil || info.Size() == 0 || !strings.Contains(stdout.String(), d.file) {
		t.Errorf("the file is %v, %v, and the output %q", info, err, stdout.String())
	}
}

func TestDebugWaitsLongerOnceAPartHasArrived(t *testing.T) {
	d := Debug{Duration: time.Minute}
	for answers, want := range map[bool]time.Duration{
		false: time.Second, true: time.Second + d.Duration + diagnostics.MaxOverhead,
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			err := d.Receive(t.Context(), time.Second, new(diagnostics.Archive).Add,
				func(ctx context.Context, add AddPart) error {
					if answers {
						add(diagnostics.Part{Name: "process.json"})
					}
					<-ctx.Done()
					return ctx.Err()
				})
			if !errors.Is(err, identity.ErrUnavailable) || time.Since(began) != want {
				t.Errorf("got %v after %v, want a timeout after %v", err, time.Since(began), want)
			}
		})
	}
}
