package feed

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
)

// peerWorld is both the proxy and the agent of WatchPeers.
type peerWorld struct {
	meshv1.MeshClient
	expired map[string]time.Duration
	answer  func(context.Context) (withdrawn []string, _ error)

	questions [][]string
	closed    []string
}

func (w *peerWorld) ExpiredPeers() map[string]time.Duration { return w.expired }
func (w *peerWorld) CloseExpired(id string)                 { w.closed = append(w.closed, id) }

func (w *peerWorld) CheckPeers(ctx context.Context, req *meshv1.CheckPeersRequest,
	_ ...grpc.CallOption) (*meshv1.CheckPeersResponse, error) {
	w.questions = append(w.questions, req.SpiffeIds)
	withdrawn, err := w.answer(ctx)
	return &meshv1.CheckPeersResponse{Withdrawn: withdrawn}, err
}

func (w *peerWorld) watchFor(t *testing.T, d time.Duration) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), d)
		defer cancel()
		WatchPeers(ctx, w, w, slog.New(slog.DiscardHandler))
	})
}

func TestOnlyAnAnswerClosesAPeer(t *testing.T) {
	const web = "spiffe://example.org/web"
	failing := func(code codes.Code) func(context.Context) ([]string, error) {
		return func(context.Context) ([]string, error) { return nil, status.Error(code, "no") }
	}
	for name, c := range map[string]struct {
		answer func(context.Context) ([]string, error)
		closes bool
	}{
		"withdrawn":      {func(context.Context) ([]string, error) { return []string{web}, nil }, true},
		"granted":        {func(context.Context) ([]string, error) { return nil, nil }, false},
		"an older agent": {failing(codes.Unimplemented), false},
		"an outage":      {failing(codes.Unavailable), false},
		"a denial":       {failing(codes.PermissionDenied), false},
		"silence":        {func(ctx context.Context) ([]string, error) { <-ctx.Done(); return nil, ctx.Err() }, false},
	} {
		t.Run(name, func(t *testing.T) {
			w := &peerWorld{expired: map[string]time.Duration{web: time.Hour}, answer: c.answer}
			w.watchFor(t, 10*time.Minute)
			if got := slices.Contains(w.closed, web); got != c.closes {
				t.Errorf("closed = %t, want %t", got, c.closes)
			}
			if n := len(w.questions); n < 9 || n > 10 {
				t.Errorf("%d questions in ten minutes, want one a minute", n)
			}
		})
	}
}

func TestPaceAndSizeOfQuestionsAboutPeers(t *testing.T) {
	w := &peerWorld{
		expired: map[string]time.Duration{}, answer: func(context.Context) ([]string, error) { return nil, nil },
	}
	w.watchFor(t, time.Hour)
	if len(w.questions) != 0 {
		t.Errorf("%d questions without an expired peer, want none", len(w.questions))
	}

	for i := range identity.MaxCheckedPeers + 1 {
		w.expired[fmt.Sprint("spiffe://example.org/", i)] = time.Hour
	}
	w.watchFor(t, 30*time.Second)
	if len(w.questions) != 2 || len(w.questions[1]) != 1 {
		t.Errorf("questions = %q, want a full one and the rest", w.questions)
	}

	w.expired, w.questions = map[string]time.Duration{"spiffe://example.org/brief": 10 * time.Second}, nil
	w.watchFor(t, time.Minute)
	if len(w.questions) < 4 {
		t.Errorf("%d questions in a minute about an SVID of ten seconds, want at least 4", len(w.questions))
	}
}
