package login

import (
	"context"
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/contexts"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/server/servertest/failovertest"
)

func TestARefusalForTheTimeNamesTheMember(t *testing.T) {
	const named = "asking the member at a.test:8443: "
	m, conn := &members{cfg: new(Config)}, &failover.Conn{Address: "a.test:8443"}
	wrongTime := fmt.Errorf("%w: %w", identity.ErrUnauthenticated, identity.ErrWrongTime)
	for refusal, want := range map[error]string{
		wrongTime: named + wrongTime.Error(), identity.ErrDenied: identity.ErrDenied.Error(),
	} {
		err := m.callOne(t.Context(), conn, func(context.Context, adminv1.LoginClient) error {
			return api.ToStatus(refusal)
		})
		if err == nil || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

func TestFailover(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		MovesOn: []failovertest.Fault{failovertest.Hung, failovertest.Unavailable, failovertest.WrongClock},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			cfg := &Config{Context: contexts.Context{Members: c.Addresses}, Pin: c.Pin, Timeout: 10 * time.Second}
			m := must(newMembers(t.Context(), cfg))
			c.Attach(&m.dialer)
			return m.call(t.Context(), func(ctx context.Context, client adminv1.LoginClient) error {
				_, err := client.LogIn(ctx, &adminv1.LogInRequest{})
				return err
			})
		},
	})
}
