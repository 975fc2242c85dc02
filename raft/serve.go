package raft

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
)

const (
	maxServed   = 1024             // requests under way on one connection
	serveIdle   = time.Minute      // without even a ping
	serveWithin = 30 * time.Second // after which a request's asker is told that the outcome is unknown
)

// served is the other end of a link.
type served struct {
	n    *Node
	conn net.Conn
	peer string // who asks, "" if not known
	out  sender

	ponged time.Time // owned by the goroutine that reads
}

// serve answers the requests of another member until the connection ends.
func (n *Node) serve(conn net.Conn) {
	s := &served{n: n, conn: conn, peer: n.peer(conn), out: sender{conn: conn, timeout: n.cfg.RPCTimeout}}
	ctx, cancel := context.WithCancel(n.ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	defer conn.Close()
	n.serving.add()
	defer n.serving.done()
	wg.Go(func() {
		select {
		case <-n.goodbye:
			s.out.send(frame{kind: kindGoodbye}) // the other side closes when it has its answers
		case <-ctx.Done():
		}
	})
	slots := make(chan struct{}, maxServed)
	r := bufio.NewReaderSize(&progressReader{conn: conn, advanced: s.receiving}, readBuffer)
	for {
		conn.SetReadDeadline(time.Now().Add(serveIdle))
		f, err := readFrame(r)
		if err != nil {
			if errors.Is(err, errFrame) || errors.Is(err, io.ErrUnexpectedEOF) {
				n.log.Warn("cannot decode a member's request, so its connection is closed; check that the members "+
					"run compatible versions",
					"remote", conn.RemoteAddr(), "error", err)
			}
			return
		}
		switch f.kind {
		case kindPing:
			err = s.pong(f.id)
		case kindTerm:
			err = s.out.send(frame{kind: kindOK, id: f.id, payload: answer{index: n.raft.CurrentTerm()}.payload()})
		case kindPropose, kindBarrier, kindAdd, kindRemove, kindStatus, kindReadIndex, kindTransfer:
			select {
			case slots <- struct{}{}:
				n.inflight.add() // until the answer is on its way: Close waits for that
				wg.Go(func() {
					defer n.inflight.done()
					defer func() { <-slots }()
					s.handle(ctx, f)
				})
			default:
				// Never block here: pings behind this request would go unanswered.
				err = s.out.send(frame{kindNotExecuted, f.id, []byte("too many requests are in progress")})
			}
		default:
			n.log.Warn("closing a member's connection: it sent an answer instead of a request",
				"remote", conn.RemoteAddr(), "kind", byte(f.kind))
			return
		}
		if err != nil {
			return
		}
	}
}

func (s *served) pong(id uint64) error {
	s.ponged = time.Now()
	return s.out.send(frame{kind: kindPong, id: id, payload: []byte{protocol}})
}

// receiving keeps both ends from giving up while a large request arrives, behind which the asker's pings wait. An
// error here also fails the next read or answer.
func (s *served) receiving() {
	_ = s.conn.SetReadDeadline(time.Now().Add(serveIdle))
	if time.Since(s.ponged) > s.n.pingEvery() {
		_ = s.pong(0)
	}
}

// isNonMember reports, on the leader, whether the authenticated peer is outside the configuration. A removed member's
// certificate stays valid for a while.
func (n *Node) isNonMember(peer string) bool {
	return peer != "" && n.raft.State() == hraft.Leader && !slices.ContainsFunc(n.Members(), func(m Member) bool {
		return m.ID == peer
	})
}

// handle carries out one request. It is not passed on again: a member that no longer leads says so.
func (s *served) handle(ctx context.Context, f frame) {
	ctx, cancel := context.WithTimeout(ctx, serveWithin)
	defer cancel()
	var a answer
	err := fmt.Errorf("%w: this member is shutting down", errNotExecuted)
	switch {
	case f.kind == kindStatus:
		a, err = s.n.answerStatus(ctx, s.peer, f.payload), nil
	case s.n.closing.Load():
	case s.n.Agreement().Diverged != "" && f.kind != kindTransfer:
		err = fmt.Errorf("%w: %w", errNotExecuted, ErrDiverged)
	case s.n.isNonMember(s.peer):
		// This is no verdict on the request, which another member may well carry out. The asker's own callers must
		// therefore see that it is unavailable, and not a refusal.
		err = fmt.Errorf("%w: %q is not a member of this cluster. It may have been removed", errNotExecuted, s.peer)
	default:
		a, err = s.n.carryOut(ctx, request{f.kind, f.payload})
	}
	if err := s.out.send(answerFrame(f.id, a, err)); err != nil {
		s.conn.Close() // the asker must not wait for an answer that will not come
	}
}

func answerFrame(id uint64, a answer, err error) frame {
	out := frame{id: id}
	switch {
	case err == nil && len(a.result) > MaxCommand:
		out.kind, out.payload = kindUnknown, fmt.Appendf(nil,
			"the change was applied as Raft entry %d, but its result is too large to send (%d bytes)",
			a.index, len(a.result))
	case err == nil:
		out.kind, out.payload = kindOK, a.payload()
	case errors.Is(err, errNotExecuted):
		out.kind, out.payload = kindNotExecuted, []byte(err.Error())
	case errors.Is(err, ErrRefused):
		out.kind, out.payload = kindRefused, []byte(strings.TrimPrefix(err.Error(), ErrRefused.Error()+": "))
	default:
		out.kind, out.payload = kindUnknown, []byte(err.Error())
	}
	return out
}
