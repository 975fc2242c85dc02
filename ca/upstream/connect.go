package upstream

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
)

// Connect calls use with a connection to each of the upstream's members in turn, until it returns nil. The connections
// are authenticated as those of Sign and Follow are.
func (c *Countersign) Connect(ctx context.Context, use func(grpc.ClientConnInterface) error) error {
	source, err := c.source(ctx)
	if err != nil {
		return err
	}
	defer source.Close()
	var errs []error
	for _, address := range c.servers() {
		conn, err := c.dial(address, source)
		if err == nil {
			err = use(conn)
			_ = conn.Close() // it fails only when it is repeated
		}
		if err == nil {
			return nil
		}
		errs = append(errs, fmt.Errorf("calling %s: %w", address, fromStatus(err)))
	}
	return errors.Join(errs...)
}
