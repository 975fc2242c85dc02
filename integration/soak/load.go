package main

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

const (
	writePause = 400 * time.Millisecond // of each writer
	writeTime  = 5 * time.Second
	keep       = 50 // entries of each writer; it deletes the oldest beyond them
)

// keepWriting creates and deletes entries through one member, and records the responses.
func (w *world) keepWriting(ctx context.Context, name string, api adminv1.AdminClient) {
	var live []made
	for n := 0; pause(ctx, writePause); n++ {
		w.quiet.RLock()
		e := &adminv1.Entry{
			SpiffeId:  fmt.Sprintf("spiffe://%s/%s/%d", trustDomain, name, n),
			Selectors: []string{fmt.Sprint("unix:uid:", 1000000+n), "agent:kind:join_token"},
		}
		if id, ok := w.write(ctx, api, e); ok {
			live = append(live, made{e.SpiffeId, id})
		}
		if len(live) > keep {
			old := live[0]
			live = live[1:]
			w.erase(ctx, api, old.name, old.id)
		}
		w.move(ctx, api)
		w.quiet.RUnlock()
	}
}

func (w *world) write(ctx context.Context, api adminv1.AdminClient, e *adminv1.Entry) (id string, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, writeTime)
	defer cancel()
	w.noteName(e.SpiffeId)
	res, err := api.CreateEntry(ctx, e)
	switch {
	case err == nil:
		w.ledger.Made(e.SpiffeId, res.Id)
		return res.Id, true
	case notDone(err):
		w.ledger.Refused(e.SpiffeId, err.Error())
	default:
		w.ledger.Unsure(e.SpiffeId)
	}
	return "", false
}

// outcome is what became of a deletion.
type outcome int

const (
	unsure  outcome = iota // the answer was lost
	refused                // it is still there
	erased
)

func (w *world) erase(ctx context.Context, api adminv1.AdminClient, name, id string) outcome {
	ctx, cancel := context.WithTimeout(ctx, writeTime)
	defer cancel()
	w.noteName(name)
	switch _, err := api.DeleteEntry(ctx, &adminv1.NameRequest{Name: id}); {
	case err == nil:
		w.ledger.Deleted(name)
		return erased
	case status.Code(err) == codes.NotFound: // an earlier answer was lost
		return erased
	case notDone(err):
		return refused
	default:
		w.ledger.Unsure(name)
		return unsure
	}
}

// noteName remembers what is written, for forget.
func (w *world) noteName(name string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.since = append(w.since, name)
}

// mark starts a period whose writes may be lost, because the cluster will be recovered from a member that misses them.
func (w *world) mark() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.since = nil
}

// forget drops all expectations about the writes since mark.
func (w *world) forget() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, name := range w.since {
		w.ledger.Unsure(name)
		w.account.doubts(name)
	}
	w.since = nil
}

// notDone reports whether an error says that nothing was changed, or that the question was never sent.
func notDone(err error) bool {
	switch s := status.Convert(err); s.Code() {
	case codes.InvalidArgument, codes.AlreadyExists, codes.NotFound, codes.FailedPrecondition, codes.PermissionDenied,
		codes.Unauthenticated, codes.ResourceExhausted:
		return true
	case codes.Unavailable:
		return strings.Contains(s.Message(), "Error while dialing") ||
			!strings.Contains(s.Message(), "unknown outcome") &&
				(strings.Contains(s.Message(), "no leader") || strings.Contains(s.Message(), "raft node closed"))
	}
	return false
}

// entries are all that a member has, by SPIFFE ID, each with its own ID.
func entries(ctx context.Context, api adminv1.AdminClient) (map[string]string, error) {
	out := map[string]string{}
	for page := ""; ; {
		res, err := api.ListEntries(ctx, &adminv1.ListRequest{PageToken: page, PageSize: 1000})
		if err != nil {
			return nil, err
		}
		for _, e := range res.Entries {
			out[e.SpiffeId] = e.Id
		}
		if page = res.NextPageToken; page == "" {
			return out, nil
		}
	}
}

// difference names one entry that two members do not have alike.
func difference(a, b map[string]string) string {
	for _, pair := range [][2]map[string]string{{a, b}, {b, a}} {
		for name := range maps.Keys(pair[0]) {
			if pair[0][name] != pair[1][name] {
				return fmt.Sprintf("%s is %q here and %q there", name, a[name], b[name])
			}
		}
	}
	return ""
}

// pause waits, and reports whether ctx goes on.
func pause(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-t.C:
		return true
	}
}
