// Package capture redirects a pod's connections to its proxy.
package capture

import (
	"context"
	"errors"

	"countersign.io/countersign/mesh"
)

// Request asks the agent to capture the connections of the caller's network namespace.
func Request(ctx context.Context, socketPath string, pod *mesh.Pod) error { return errors.ErrUnsupported }

// Test checks that connections are captured.
func Test(ctx context.Context) error { return errors.ErrUnsupported }
