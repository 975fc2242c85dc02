package server_test

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// hookedLog calls a function with each message before it is logged.
type hookedLog struct {
	slog.Handler
	before func(message string)
}

func (h hookedLog) Handle(ctx context.Context, r slog.Record) error {
	h.before(r.Message)
	return h.Handler.Handle(ctx, r)
}

func TestRefusalFromTheStartEndsNoLaterStream(t *testing.T) {
	var w *world.World
	delayed, resume := context.WithCancel(t.Context())
	defer resume()
	w = world.New(t, func(c *server.Config) {
		c.Log = slog.New(hookedLog{c.Log.Handler(), func(message string) {
			if strings.HasPrefix(message, "this member is starting") { // between watchReady's question and its action
				w.Stale.Store(0)
				<-delayed.Done()
			}
		}})
	})
	w.Stale.Store(int64(1000 * time.Hour))
	w.Start(t)

	a, _ := w.Agent(t, "a1", "")
	session, err := w.Services.Push.OpenSession(rpc.Caller{}, a.ID, "test")
	w.State.Must(err)
	defer w.Services.Push.RemoveSession(session)
	isConnected := func() bool { return w.Services.Push.AgentStatus(a.ID).Connected }
	resume()
	servertest.Eventually(t, "the member has noticed that it is ready", func() bool {
		return w.Server.HasBeenReady()
	})
	if !isConnected() {
		t.Fatal("the agent's stream has ended, want it to stay open")
	}

	w.Stale.Store(int64(1000 * time.Hour))
	servertest.Eventually(t, "a later refusal ends the stream", func() bool { return !isConnected() })
}
