package raft

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestExchangeDeadline(t *testing.T) {
	const timeout = 5 * time.Second
	for name, c := range map[string]struct {
		size        int
		pause       time.Duration // before the peer takes each chunk
		unreachable string
		wantWait    time.Duration // for an answer, after the last byte
	}{
		"a heartbeat keeps its deadline": {size: 100, pause: time.Second, wantWait: timeout - time.Second},
		"a slow link":                    {size: 1 << 20, pause: time.Second, wantWait: timeout + 32*time.Second},
		"more than any buffer holds":     {size: 12 << 20, pause: time.Second, wantWait: timeout + 256*time.Second},
		"the member fails a heartbeat":   {size: 1 << 20, unreachable: "m2", wantWait: timeout},
		"another member does":            {size: 1 << 20, unreachable: "m3", wantWait: timeout + 32*time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				near, far := net.Pipe()
				var all exchanges
				conn := all.add(near, "m2", timeout)
				go func() {
					for left := c.size; left > 0; left -= writeChunk {
						time.Sleep(c.pause)
						_, _ = io.CopyN(io.Discard, far, int64(min(left, writeChunk))) // the writer reports a failure
					}
				}()
				if err := conn.SetDeadline(time.Now().Add(timeout)); err != nil {
					t.Fatal(err)
				}
				if _, err := conn.Write(make([]byte, c.size)); err != nil {
					t.Fatalf("a request that advances has failed: %v", err)
				}
				sent := time.Now()
				all.unreachable(c.unreachable)
				_, err := conn.Read(make([]byte, 1))
				if waited := time.Since(sent); !errors.Is(err, os.ErrDeadlineExceeded) || waited != c.wantWait {
					t.Errorf("waited %v for the answer (%v), want a timeout after %v", waited, err, c.wantWait)
				}
				if err := conn.Close(); err != nil || len(all.conns) != 0 {
					t.Errorf("Close = %v and leaves %d connections, want none", err, len(all.conns))
				}
			})
		})
	}
}

// throttled carries at most 400 KiB a second in each direction.
type throttled struct{ net.Conn }

const throttleStep = 8 << 10

func throttle(n int) { time.Sleep(time.Duration(n) * time.Second / (400 << 10)) }

func (c throttled) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p[:min(len(p), throttleStep)])
	throttle(n)
	return n, err
}

func (c throttled) Write(p []byte) (done int, err error) {
	for rest := bytes.NewBuffer(p); rest.Len() > 0 && err == nil; {
		var n int
		n, err = c.Conn.Write(rest.Next(throttleStep))
		done += n
		throttle(n)
	}
	return done, err
}

// The command is forwarded, replicated and echoed in the answer. Each step outlasts the timeouts of requests and pings.
func TestLargeCommandCrossesSlowLinks(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, func(cfg *Config) {
		dial := cfg.Dial
		cfg.RPCTimeout, cfg.HeartbeatTimeout = 2*time.Second, time.Second
		cfg.Dial = func(ctx context.Context, id, address string) (net.Conn, error) {
			conn, err := dial(ctx, id, address)
			return throttled{conn}, err
		}
	})
	ctx, follower, cmd := within(t), c.follower(), strings.Repeat("x", 1<<20)
	got, err := follower.Propose(ctx, []byte(cmd))
	for errors.Is(err, ErrUnknownOutcome) && ctx.Err() == nil { // a starved machine changes leaders
		got, err = follower.Propose(ctx, []byte(cmd))
	}
	if err != nil || string(got) != "done:"+cmd || follower.machine.has(cmd) == 0 {
		t.Fatalf("the answer has %d bytes (%v), want the command applied and echoed", len(got), err)
	}
}
