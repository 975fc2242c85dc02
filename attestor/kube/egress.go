package kube

import (
	"context"
	"errors"
	"net"
)

// egressHint follows the advice for an API server that gives no answer.
const egressHint = "If a default-deny NetworkPolicy or a firewall applies to the members, add the egress rules of " +
	"docs/reference/ports.md#outgoing-connections-egress"

// isBlocked reports whether a request may have failed because the network dropped or rejected it.
func isBlocked(err error) bool {
	_, failed := errors.AsType[*net.OpError](err)
	return failed || errors.Is(err, context.DeadlineExceeded)
}
