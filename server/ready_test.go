package server

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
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
	var w *world
	delayed, resume := context.WithCancel(t.Context())
	defer resume()
	w = newWorld(t, func(c *Config) {
		c.Log = slog.New(hookedLog{c.Log.Handler(), func(message string) {
			if strings.HasPrefix(message, "this member is starting") { // between watchReady's question and its action
				w.stale.Store(0)
				<-delayed.Done()
			}
		}})
	})
	w.stale.Store(int64(1000 * time.Hour))
	w.start(t)

	a, _ := w.agent(t, "a1", "")
	session, err := w.srv.push.OpenSession(rpc.Caller{}, a.ID, "test")
	w.state.Must(err)
	defer w.srv.push.RemoveSession(session)
	isConnected := func() bool { return w.srv.push.AgentStatus(a.ID).Connected }
	resume()
	servertest.Eventually(t, "the member has noticed that it is ready", func() bool {
		return w.srv.firstReady.Load() != nil
	})
	if !isConnected() {
		t.Fatal("the agent's stream has ended, want it to stay open")
	}

	w.stale.Store(int64(1000 * time.Hour))
	servertest.Eventually(t, "a later refusal ends the stream", func() bool { return !isConnected() })
}
