package rpc

import (
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

const (
	// MaxKeyID bounds the ID of an authority or a JWT key, in bytes.
	MaxKeyID = 128
	// MaxIdentities bounds the identities of one workload. Each costs a signature.
	MaxIdentities = 64
	// MaxVersion bounds a version string that a stranger sends.
	MaxVersion = 128
	// AttestTime is how long a whole attestation may take, including a question to an API server and a write.
	AttestTime = GuestGrace
)

const (
	// MaxVerifications is how many tokens of strangers are verified at once, and verificationWait how long a stranger
	// waits for a slot.
	MaxVerifications = 64
	verificationWait = time.Second
)

// WaitForVerification waits until a stranger's token may be verified. release frees the slot.
func (s *Server) WaitForVerification(ctx context.Context) (release func(), err error) {
	limit := time.NewTimer(verificationWait)
	defer limit.Stop()
	select {
	case s.verifying <- struct{}{}:
		return func() { <-s.verifying }, nil
	case <-limit.C:
		return nil, fmt.Errorf(
			"%w: this member is busy verifying the tokens of other callers. Try again, or use another member",
			identity.ErrUnavailable)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// NoLeader reports whether a write failed because there was no leader.
func NoLeader(err error) bool {
	return errors.Is(err, identity.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
}
