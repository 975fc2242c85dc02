package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"countersign.io/countersign/api/adminconn"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/parse/typed"
)

// reach connects to one of the remote members. The link records its address, and stays with that member.
func (t Target) reach(ctx context.Context, servers []string) (*Link, error) {
	for _, server := range servers {
		if err := typed.Address(server, config.DefaultPort); err != nil {
			return nil, fmt.Errorf("%w: --member %q: %v", identity.ErrInvalid, identity.RedactURL(server), err)
		}
	}
	source, err := t.source(ctx)
	if err != nil {
		return nil, err
	}
	l := &Link{remote: true, who: source.SVID.ID.String(), expires: source.Expires()}
	l.session, _ = t.ContextName() // source has reported its error
	l.member, err = source.Dial(ctx, servers, cmp.Or(t.dialer, new(resolve.Dialer)), l.failed.options()...)
	if l.session != "" && errors.Is(err, identity.ErrUnauthenticated) { // the session's roots verify no member
		return nil, fmt.Errorf("%w. If the cluster has replaced its root, ask an admin for the new CA pin, and log "+
			"in again: `countersign login --context %s --ca-pin PIN`", err, l.session)
	}
	if err != nil {
		return nil, err
	}
	l.Conn, l.where = l.member.ClientConn, l.member.Address
	return l, nil
}

// RenewingConn is the connection of a long-running process.
type RenewingConn = adminconn.Renewing

// NewRenewingConn returns a connection that dials at its first call.
func NewRenewingConn(t Target, timeout time.Duration, log *slog.Logger) *RenewingConn {
	t = t.settled()
	connect := func(ctx context.Context, members []string) (_ adminconn.Link, err error) {
		var l *Link
		if len(members) == 0 {
			l, err = t.Dial(ctx)
		} else {
			l, err = t.reach(ctx, members)
		}
		if err != nil {
			return adminconn.Link{}, err
		}
		return adminconn.Link{
			Conn: l.Conn, Member: l.where, Expires: l.expires, Close: l.Close, Explain: l.translateError,
		}, nil
	}
	return &RenewingConn{Members: t.Remote, Connect: connect, Timeout: timeout, Log: log, Now: time.Now}
}
