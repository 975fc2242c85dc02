package client

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"log/slog"
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/server/servertest/failovertest"
)

func targetOf(t *testing.T, c *failovertest.Cluster) Target {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	chain, err := c.Issue("/ops/alice", key.Public())
	if err != nil {
		t.Fatal(err)
	}
	svid := new(clienttest.Domain).Write(t, &tls.Certificate{Certificate: chain, PrivateKey: key}, c.Root.Raw)
	target := Target{Members: c.Addresses, SVID: svid, dialer: new(resolve.Dialer)}
	c.Attach(target.dialer)
	return target
}

// An admin's request may be a write, so no fault moves it to a second member.
func TestFailoverOfACommand(t *testing.T) {
	caller := failovertest.Caller{Ask: func(t *testing.T, c *failovertest.Cluster) error {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		l, err := targetOf(t, c).Dial(ctx)
		if err != nil {
			return err
		}
		defer l.Close()
		_, err = adminv1.NewAdminClient(l.Conn).Status(ctx, &adminv1.Empty{})
		return api.FromStatus(err)
	}}
	failovertest.Run(t, caller)
	failovertest.RunPreferring(t, caller)
}

func TestFailoverOfARenewingConn(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{Ask: func(t *testing.T, c *failovertest.Cluster) error {
		conn := NewRenewingConn(targetOf(t, c), time.Minute, slog.New(slog.DiscardHandler))
		defer conn.Close()
		_, err := adminv1.NewAdminClient(conn).Status(t.Context(), &adminv1.Empty{})
		return err
	}})
}
