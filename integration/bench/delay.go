package main

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"sync"
	"time"
)

// delayRelay is the distance to a member. It passes TCP connections on, half a round trip late in each direction,
// and holds back a new connection for the round trip of TCP's handshake. It limits no bandwidth and loses nothing.
//
// It needs neither root nor a kernel with netem. Its methods are for one goroutine.
type delayRelay struct {
	address, target string
	roundTrip       time.Duration
	listener        net.Listener
	running         sync.WaitGroup
}

// open accepts connections until refuse is called. They last until one side closes them, or ctx ends.
func (r *delayRelay) open(ctx context.Context) error {
	l, err := net.Listen("tcp", r.address)
	if err != nil {
		return fmt.Errorf("starting a relay: %w", err)
	}
	r.listener = l
	r.running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			r.running.Go(func() { r.serve(ctx, conn) })
		}
	})
	return nil
}

// refuse makes the port refuse connections, as that of a dead member does. Members tell a dead leader by that.
func (r *delayRelay) refuse() { r.listener.Close() }

func (r *delayRelay) serve(ctx context.Context, near net.Conn) {
	defer near.Close()
	pause(ctx, r.roundTrip)
	far, err := new(net.Dialer).DialContext(ctx, "tcp", r.target)
	if err != nil {
		return
	}
	defer far.Close()
	defer context.AfterFunc(ctx, func() { near.Close(); far.Close() })()
	var both sync.WaitGroup
	both.Go(func() { copyLate(far, near, r.roundTrip/2) })
	copyLate(near, far, r.roundTrip/2)
	both.Wait()
}

// copyLate writes whatever it reads after a delay, and then closes to. Reading goes on meanwhile, so delays overlap.
func copyLate(to, from net.Conn, delay time.Duration) {
	type chunk struct {
		data []byte
		due  time.Time
	}
	inFlight := make(chan chunk, 1024)
	go func() {
		defer close(inFlight)
		buf := make([]byte, 64<<10)
		for {
			n, err := from.Read(buf)
			inFlight <- chunk{bytes.Clone(buf[:n]), time.Now().Add(delay)} // the end is as late as data
			if err != nil {
				return
			}
		}
	}()
	for c := range inFlight {
		time.Sleep(time.Until(c.due))
		_, _ = to.Write(c.data) // if to is broken, the opposite direction ends and closes from
	}
	to.Close()
}
