package console

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"html/template"
	"net/http"
	"net/url"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/internal/task/retry"
)

// heartbeat keeps the session of a visible tab from going idle, and finds a browser that has gone.
const heartbeat = 20 * time.Second

// An event is one server-sent event. Its data is JSON, which has no line break that could begin another event.
type event struct {
	name string // part, state, paused, ended or beat
	data any
}

// serveEvents sends a tab each part of its page, and sends it again whenever it has changed.
func (c *Console) serveEvents(w http.ResponseWriter, r *http.Request, p page, query url.Values) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, end := context.WithCancelCause(r.Context())
	defer end(nil)
	defer c.changes.join(end)()

	events := make(chan event)
	send := func(e event) {
		select {
		case events <- e:
		case <-ctx.Done():
		}
	}
	for _, part := range p.parts {
		wg.Go(func() { c.followPart(ctx, source{p.path, part, query}, send) })
	}
	wg.Go(func() {
		var told, now liveness
		for c.changes.until(ctx, func() bool { now = c.changes.state; return now != told }) {
			send(event{"state", now})
			told = now
		}
	})

	w.Header().Set("Content-Type", "text/event-stream")
	beat := time.NewTicker(heartbeat)
	defer beat.Stop()
	for e := (event{name: "beat"}); c.session.touch() && writeEvent(w, e) == nil; {
		select {
		case e = <-events:
		case <-beat.C:
			e = event{name: "beat"}
		case <-ctx.Done():
			if e = (event{name: "ended"}); errors.Is(context.Cause(ctx), errDisplaced) {
				e.name = "paused"
			}
			_ = writeEvent(w, e) // the tab may be what has ended
			return
		}
	}
}

func writeEvent(w http.ResponseWriter, e event) error {
	control := http.NewResponseController(w)
	_ = control.SetWriteDeadline(time.Now().Add(writeTime)) // a broken connection fails the write too
	fmt.Fprintf(w, "event: %s\ndata: ", e.name)
	enc := json.NewEncoder(w)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(e.data); err != nil {
		return err
	}
	fmt.Fprint(w, "\n")
	return control.Flush()
}

func (c *Console) followPart(ctx context.Context, s source, send func(event)) {
	var sent template.HTML
	for ld := c.loads.latest(s); ; ld = c.loads.after(ld) {
		select {
		case <-ld.done:
		case <-ctx.Done():
			return
		}
		// While the member is lost, the page says so once, and its parts keep their last answers.
		keepsAnswer := sent != "" && isUnanswered(ld.code) && c.changes.isLost(ctx)
		if ld.html != sent && !keepsAnswer {
			sent = ld.html
			send(event{"part", map[string]any{"id": s.part.name, "html": sent}})
		}
		c.awaitChange(ctx, ld)
		if !retry.Sleep(ctx, time.Until(ld.ended.Add(ld.rest()))) || ctx.Err() != nil {
			return
		}
	}
}

// awaitChange returns when a load is out of date, or ctx has ended.
func (c *Console) awaitChange(ctx context.Context, ld *load) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if life := ld.life(); life > 0 {
		defer time.AfterFunc(time.Until(ld.ended.Add(life)), cancel).Stop()
	}
	if ld.part.outdated != nil && ld.code == codes.OK {
		wg.Go(func() {
			ld.part.outdated(ctx, request{conn: c.cfg.Conn, query: ld.query}, ld.data)
			cancel()
		})
	}
	c.changes.outdates(ctx, ld)
}
