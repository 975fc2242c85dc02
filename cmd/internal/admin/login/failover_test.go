package login

import (
	"context"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/contexts"
	"countersign.io/countersign/internal/testing/failovertest"
)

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
