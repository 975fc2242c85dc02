package upstream

import (
	"context"
	"fmt"

	"google.golang.org/grpc"

	"countersign.io/countersign/internal/network/failover"
)

// Connect calls use with a connection to each of the upstream's members in turn, until it returns nil. The connections
// are authenticated as those of Sign and Follow are. If a member hangs or loses its leader, Connect closes that
// connection and calls use again with another member, whatever use has returned.
func (c *Countersign) Connect(ctx context.Context, use func(grpc.ClientConnInterface) error) error {
	source, err := c.source(ctx)
	if err != nil {
		return err
	}
	defer source.Close()
	return c.call(ctx, source, failover.Always, func(conn *failover.Conn) error {
		if err := use(conn); err != nil {
			return fmt.Errorf("calling %s: %w", conn.Address, fromStatus(err))
		}
		return nil
	})
}
