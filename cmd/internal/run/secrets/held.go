package secrets

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/workloadapi/secrets"
)

// The agent knows only what it has sent to exec. So exec tells it which versions the program really has, for
// "countersign secret uses".

// holdPause is the pause before a new stream. An agent that has started waits 10 seconds for its programs.
const holdPause = time.Second

type version struct {
	id     string
	number uint64
}

// heldVersions follows what the program has. The goroutine that owns the Supply's sets owns the maps.
type heldVersions struct {
	newest, inEnv, inFiles map[string]version // by name
	startValues            map[string][]byte  // of the environment, by key; nil: the program has not started

	report  atomic.Pointer[secretv1.HoldRequest]
	changed retry.Signal
}

func newHeldVersions() *heldVersions {
	return &heldVersions{
		newest: map[string]version{}, inEnv: map[string]version{}, inFiles: map[string]version{},
		changed: retry.NewSignal(),
	}
}

func (h *heldVersions) note(st secrets.State) {
	if st.Secret != nil && !strings.HasPrefix(st.Name, secret.DatabasePrefix) {
		h.newest[st.Name] = version{st.Secret.Id, st.Secret.Version}
	}
}

// updateHeld must first be called with the values that the program starts with.
func (s *Supply) updateHeld() {
	h, values := s.held, s.env.Values()
	if h.startValues == nil {
		h.startValues = values
	}

	for name, newest := range h.newest {
		// A new version may leave the program's fields as they were. The program then has that version too.
		named := func(it secrets.Item) bool { return it.Name == name }
		differs := func(it secrets.Item) bool {
			return named(it) && !bytes.Equal(values[it.Key], h.startValues[it.Key])
		}
		if slices.ContainsFunc(s.inEnv, named) && s.env.Why(name) == nil && !slices.ContainsFunc(s.inEnv, differs) {
			h.inEnv[name] = newest
		}

		// The program goes on with the old value until its file is written, and it has been signalled or has ended.
		pending := s.folder.IsOutdated(name) || s.reactions[name].spread.secret != "" || s.stopped != nil
		if pending || !slices.ContainsFunc(s.inFiles, named) {
			continue
		}
		if s.folder.Why(name) == nil {
			h.inFiles[name] = newest
		} else {
			delete(h.inFiles, name)
		}
	}

	report := &secretv1.HoldRequest{Held: slices.Concat(
		heldToWire(h.inEnv, nodev1.HeldSecret_PLACE_ENVIRONMENT), heldToWire(h.inFiles, nodev1.HeldSecret_PLACE_FILE),
	)}
	if !proto.Equal(report, h.report.Swap(report)) {
		h.changed.Notify()
	}
}

func heldToWire(byName map[string]version, place nodev1.HeldSecret_Place) (all []*nodev1.HeldSecret) {
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		v := byName[name]
		all = append(all, &nodev1.HeldSecret{Name: name, VersionId: v.id, Version: v.number, Place: place})
	}
	return all
}

// tell keeps the agent informed, also across its restarts, until ctx ends. It logs no failure, because the watch of
// the secrets meets and reports the same ones.
func (h *heldVersions) tell(ctx context.Context, c *Client) {
	for {
		h.tellStream(ctx, c)
		if !retry.Sleep(ctx, holdPause) {
			return
		}
	}
}

// tellStream returns when the stream fails.
func (h *heldVersions) tellStream(ctx context.Context, c *Client) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.Hold(Header(ctx), grpc.WaitForReady(true))
	if err != nil {
		return
	}
	go func() {
		var err error
		for err == nil {
			_, err = stream.Recv()
		}
		cancel()
	}()

	for {
		_ = stream.Send(h.report.Load()) // Recv fails too
		select {
		case <-h.changed:
		case <-ctx.Done():
			return
		}
	}
}
