package agent

import (
	"errors"
	"testing"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

func TestStreamsLearnThatTheAgentStops(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	c.grant("web", web())
	a := run(t, c.config())
	open := a.Updates(t.Context(), caller("web"), func(*identity.Update) error { a.halt(); return nil })
	late := currentErr(t, a.Agent, caller("late"), identity.ErrUnavailable)
	for name, err := range map[string]error{"an open stream": open, "a later call": late} {
		if !errors.Is(err, errcode.ErrAgentStopping) {
			t.Fatalf("%s: got %v, want the error of a stopping agent", name, err)
		}
	}
}
