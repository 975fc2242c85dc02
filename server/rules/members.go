package rules

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/peers"
)

// question is something that every member answers with a stream of T.
type question[T any] struct {
	// own answers here, and other calls another member. last is the end of the previous answer, or nil.
	own   func(last *T, send func(*T) error) error
	other func(c memberv1.RulesClient, last *T) (grpc.ServerStreamingClient[T], error)
	// unfinished reports whether an answer with this end needs another call; nil: never.
	unfinished func(last *T) bool
}

// askAll asks all members at once, and calls take with one part of an answer at a time. It names the members whose
// answers are missing or incomplete, each with the reason.
func (q question[T]) askAll(ctx context.Context, cfg *Config, take func(member string, part *T)) (silent []string) {
	var mu sync.Mutex
	var wg sync.WaitGroup
	ask := func(id string, answer func(last *T, send func(*T) error) error) {
		var last *T
		var err error
		for more := true; more; more = err == nil && q.unfinished != nil && q.unfinished(last) {
			previous := last
			last = nil
			err = answer(previous, func(part *T) error {
				mu.Lock()
				defer mu.Unlock()
				last = part
				take(id, part)
				return nil
			})
		}
		if err == nil {
			return
		}
		cfg.Log.Debug("a member did not answer about intentions", "member", id, "error", err)
		why := " (no answer)"
		if status.Code(err) == codes.Unimplemented {
			why = " (older version)"
		}
		mu.Lock()
		defer mu.Unlock()
		silent = append(silent, id+why)
	}
	for _, m := range cfg.Cluster.Members() {
		if m.ID != cfg.MemberID {
			wg.Go(func() {
				ask(m.ID, func(last *T, send func(*T) error) error { return q.askOther(ctx, cfg, m, last, send) })
			})
		}
	}
	ask(cfg.MemberID, q.own)
	wg.Wait()
	slices.Sort(silent)
	return silent
}

func (q question[T]) askOther(ctx context.Context, cfg *Config, m peers.MemberStatus, last *T,
	send func(*T) error) error {
	conn, err := cfg.Cluster.Dial(ctx, identity.Member{ID: m.ID, Address: m.Address})
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := q.other(memberv1.NewRulesClient(conn), last)
	for err == nil {
		var part *T
		if part, err = stream.Recv(); errors.Is(err, io.EOF) {
			return nil
		} else if err == nil {
			err = send(part)
		}
	}
	return err
}
