package server_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/server/servertest/world"
)

// leadSupervised runs the leader's tasks under a supervisor. resign ends the leadership and waits for the tasks.
func leadSupervised(t *testing.T, w *world.World) (supervisor *task.Supervisor, resign func()) {
	supervisor = new(task.Supervisor)
	leadership, end := context.WithCancel(supervisor.Context(t.Context()))
	done := make(chan error, 1)
	go func() { done <- w.Server.RunLeader(leadership) }()
	return supervisor, func() {
		end()
		if err := <-done; err != nil {
			t.Errorf("RunLeader = %v, want nil", err)
		}
	}
}

func TestLeaderTaskFailureEndsWithTheLeadership(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := world.New(t)
		w.State.Log.Fail(errors.New("no space left on device"))
		supervisor, resign := leadSupervised(t, w)
		time.Sleep(task.ReportAfter + time.Second)

		failing := supervisor.Failing()
		// The second task must be seen to fail although the first never gets anywhere.
		for _, want := range []task.Failure{
			{Name: "create the first authorities", ReportedBy: "authorities"},
			{Name: "update the member list"},
		} {
			if !slices.ContainsFunc(failing, func(f task.Failure) bool {
				return f.Name == want.Name && f.ReportedBy == want.ReportedBy &&
					strings.Contains(f.Error, "no space left on device")
			}) {
				t.Errorf("failing = %+v, want %q with the write's error, reported by %q",
					failing, want.Name, want.ReportedBy)
			}
		}

		resign()
		if got := supervisor.Failing(); len(got) > 0 {
			t.Errorf("failing after the leadership = %+v, want none", got)
		}
	})
}

func TestLeaderTaskFailureEndsWithItsCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := world.New(t)
		w.State.Log.Fail(errors.New("no space left on device"))
		supervisor, resign := leadSupervised(t, w)
		defer resign()
		time.Sleep(task.ReportAfter + time.Second)
		if len(supervisor.Failing()) == 0 {
			t.Fatal("no task fails while writes fail, want some")
		}

		w.State.Log.Fail(nil)
		time.Sleep(2 * time.Hour) // long enough for the first run of every task
		if got := supervisor.Failing(); len(got) > 0 {
			t.Errorf("failing once writes succeed = %+v, want none", got)
		}
	})
}
