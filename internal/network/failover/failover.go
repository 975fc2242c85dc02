// Package failover decides in which order members are tried, connects to the first that answers, and moves a request
// to the next one. docs/dev/FAILOVER.md compares its callers.
//
// Only name lookups and connections are raced. A request is at one member at a time, and it goes to another only after
// an error for which its caller allows that. A request may spend a single-use token or change something, and only the
// caller knows whether it is safe to repeat. A member that cannot be reached or verified has received no request, so
// it is always passed over.
package failover

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/resolve"
)

// Members says how to connect to the members of a cluster. Explain and Options may be nil.
type Members struct {
	Addresses []string // host:port, in the order in which to try them
	Dialer    *resolve.Dialer
	TLS       *tls.Config // must verify the member, and name the ALPN protocol
	// Timeout limits the connection and the handshake with one member. It begins once the member's name has resolved.
	Timeout time.Duration
	// Explain words the failure to connect to a member, or returns nil if it is not worth reporting. The default is
	// Unreachable.
	Explain func(address string, err error) error
	Options []grpc.DialOption
}

// Unreachable reports the failure to connect to a member as identity.ErrUnavailable, whatever its cause.
func Unreachable(address string, err error) error {
	return fmt.Errorf("%w: connecting to the member at %s: %v", identity.ErrUnavailable, address, err)
}

// Always moves a request to the next member after every error.
func Always(error) bool { return true }

// Dial returns a connection to the first member that completes a handshake, or else the error of every member. It is
// for callers whose requests must never be repeated.
func (m Members) Dial(ctx context.Context) (conn *Conn, err error) {
	err = m.try(ctx, m.connect, Always, func(address string, raw net.Conn) (err error) {
		conn, err = m.newConn(address, raw.(*tls.Conn))
		return err
	})
	return conn, err
}

// Call runs request at the first member that completes a handshake, and then closes the connection. If movesOn accepts
// the request's error, Call continues with the remaining members. The request sets its own timeout, and its error
// should name the member.
//
// The text of the returned error has every member's failure. If movesOn has rejected an error, only that one is
// wrapped, so that a refusal is not mistaken for an outage. Otherwise all are, and so is the error of ctx.
func (m Members) Call(ctx context.Context, movesOn func(error) bool, request func(*Conn) error) error {
	return m.try(ctx, m.connect, movesOn, func(address string, raw net.Conn) error {
		conn, err := m.newConn(address, raw.(*tls.Conn))
		if err != nil {
			return err
		}
		defer conn.Close()
		return request(conn)
	})
}

// InTurn is like Call, but races only the name lookups, and attempt makes its own connection. It is for what all agents
// of a fleet may do at once. Members are slow then because they are busy, and a second handshake from every agent would
// keep them so.
func InTurn(ctx context.Context, dialer *resolve.Dialer, addresses []string, movesOn func(error) bool,
	attempt func(address string) error) error {
	noConnection := func(context.Context, string) (net.Conn, error) { return nil, nil }
	return Members{Addresses: addresses, Dialer: dialer}.try(ctx, noConnection, movesOn,
		func(address string, _ net.Conn) error { return attempt(address) })
}

func (m Members) connect(ctx context.Context, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, m.Timeout)
	defer cancel()
	return m.Dialer.DialTLS(ctx, address, m.TLS)
}

// try races connect among the members that have not failed yet, and calls use for the winner, until use succeeds.
// Members that have only lost a race take part in the next one.
func (m Members) try(ctx context.Context, connect resolve.ConnectFunc, movesOn func(error) bool,
	use func(address string, conn net.Conn) error) error {
	explain := m.Explain
	if explain == nil {
		explain = Unreachable
	}
	resolved := func(ctx context.Context, address string) (net.Conn, error) {
		m.Dialer.Await(ctx, address) // there is only one attempt per member, so slow DNS must not use up its time
		return connect(ctx, address)
	}
	left := slices.Clone(m.Addresses)
	errs := make([]error, len(left)) // in the order of the addresses, so that the same failures give the same text
	fail := func(address string, err error) {
		errs[slices.Index(m.Addresses, address)] = err
		left = slices.DeleteFunc(slices.Clone(left), func(a string) bool { return a == address })
	}
	for len(left) > 0 {
		address, conn, ok := m.Dialer.Race(ctx, left, resolved, func(address string, err error) {
			fail(address, explain(address, err))
		})
		if !ok {
			break
		}
		err := use(address, conn)
		if err == nil {
			return nil
		}
		if !movesOn(err) {
			if earlier := errors.Join(errs...); earlier != nil {
				return fmt.Errorf("%s\n%w", earlier.Error(), err)
			}
			return err
		}
		fail(address, err)
		if ctx.Err() != nil {
			break
		}
	}
	err := cmp.Or(errors.Join(errs...), fmt.Errorf("%w: no member was found", identity.ErrUnavailable))
	if ctx.Err() != nil { // Explain may have kept only its text, so it is wrapped without repeating that
		return fmt.Errorf("%w%.0w", err, ctx.Err())
	}
	return err
}
