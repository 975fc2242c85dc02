package agent

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/internal/task"
)

func TestUnsavedProgramsAreReported(t *testing.T) {
	workloads, err := attestor.New(attestor.Config{})
	if err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "missing")
		programs := openPrograms(dir, workloads, slog.New(slog.DiscardHandler))
		var tasks task.Supervisor
		ctx, cancel := context.WithCancel(tasks.Context(t.Context()))
		done := make(chan error)
		go func() { done <- programs.run(ctx) }()

		time.Sleep(2*saveProgramsEvery + task.ReportAfter)
		if notes := tasks.Notes(); len(notes) != 1 {
			t.Errorf("while the state directory is missing, the notes are %q, want one", notes)
		}
		if err := os.Mkdir(dir, 0o700); err != nil {
			t.Error(err)
		}
		time.Sleep(2 * saveProgramsEvery)
		if _, err := os.Stat(programs.path); err != nil || len(tasks.Notes()) != 0 {
			t.Errorf("after the repair, got the error %v and the notes %q, want neither", err, tasks.Notes())
		}
		cancel()
		if err := <-done; err != nil {
			t.Errorf("run returned %v, want nil", err)
		}
	})
}
