package raft

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"
)

// inbound is a stream layer with a single accepted connection. Raft's transport does not say on which connection a
// request arrived, so each connection gets its own transport in order to identify the sender.
type inbound struct {
	conn   *trackedConn
	taken  atomic.Bool
	once   sync.Once
	closed chan struct{}
}

var _ hraft.StreamLayer = (*inbound)(nil)

// Accept implements net.Listener.
func (i *inbound) Accept() (net.Conn, error) {
	if !i.taken.Swap(true) {
		return i.conn, nil
	}
	<-i.closed
	return nil, net.ErrClosed
}

// Close implements net.Listener.
func (i *inbound) Close() error {
	i.once.Do(func() { close(i.closed) })
	return i.conn.Close()
}

// Addr implements net.Listener.
func (i *inbound) Addr() net.Addr { return i.conn.LocalAddr() }

// Dial implements hraft.StreamLayer.
func (i *inbound) Dial(hraft.ServerAddress, time.Duration) (net.Conn, error) {
	return nil, errors.New("this transport only accepts incoming connections")
}

// serve reads raft's requests from a connection until it ends, and passes them on.
func (t *transport) serve(conn *trackedConn) {
	in := hraft.NewNetworkTransportWithConfig(&hraft.NetworkTransportConfig{
		Stream:  &inbound{conn: conn, closed: make(chan struct{})},
		Timeout: t.n.cfg.RPCTimeout,
		Logger:  newHCLog(t.n.log, slog.LevelWarn, func() bool { return conn.ended() || t.n.closing.Load() }),
	})
	defer t.n.succession.wake.Notify() // after the connection is forgotten
	defer in.Close()
	for {
		select {
		case <-t.n.ctx.Done():
			return
		case <-conn.done:
			return
		case rpc := <-in.Consumer():
			if !t.admit(conn, rpc) {
				return
			}
			if a, ok := rpc.Command.(*hraft.AppendEntriesRequest); ok && isHeartbeat(a) {
				t.answerHeartbeat(rpc, a)
			} else {
				rpc.RespChan <- t.deliver(conn, rpc)
			}
		}
	}
}

// admit checks a request before raft sees it. On failure it closes the connection without an answer, which would reveal
// this member's term.
func (t *transport) admit(conn *trackedConn, rpc hraft.RPC) bool {
	err := t.checkRPC(conn, rpc)
	if err == nil {
		return true
	}
	if !conn.ended() && t.n.mux.shouldWarn(conn.peer) {
		t.n.log.Warn("closing a member's raft connection",
			"member", conn.peer, "remote", conn.RemoteAddr(), "error", err)
	}
	conn.Close()
	rpc.Respond(nil, err) // releases the transport's goroutine; the connection is already closed
	return false
}

func (t *transport) checkRPC(conn *trackedConn, rpc hraft.RPC) error {
	if conn.ended() {
		return net.ErrClosed
	}
	if h, ok := rpc.Command.(hraft.WithRPCHeader); conn.peer != "" {
		if !ok || string(h.GetRPCHeader().ID) != conn.peer {
			return errors.New("a Raft request was rejected, because the peer sent it under another member's name")
		}
	}
	var term uint64
	switch c := rpc.Command.(type) {
	case *hraft.AppendEntriesRequest:
		term = c.Term
		conn.recordLeaderTerm(term)
	case *hraft.InstallSnapshotRequest:
		term = c.Term
		conn.recordLeaderTerm(term)
	case *hraft.RequestVoteRequest:
		term = c.Term
	case *hraft.RequestPreVoteRequest:
		term = c.Term
	default: // hand-over of leadership, which has no term
		return nil
	}
	if own := t.n.raft.CurrentTerm(); eraOf(term) < eraOf(own) {
		return fmt.Errorf("the other member still has data from before the cluster was recovered or restored (Raft "+
			"term %d, now %d). Stop that member, and join it again with an empty data directory "+
			"(docs/operate/rebuild.md)",
			term, own)
	}
	return nil
}

// eraBits is how many low bits of a term count the elections within an era. A cluster begins in era 0, and each
// recovery or restore starts a new era. Members of an earlier era cannot reach its terms by elections.
const eraBits = 20

func eraOf(term uint64) uint64 { return term >> eraBits }

// nextEra returns the first term of a later era. The era is the time in Unix seconds, or the next era if that is
// higher.
func nextEra(term uint64, now time.Time) uint64 {
	return max(eraOf(term)+1, uint64(max(0, now.Unix()))) << eraBits
}
