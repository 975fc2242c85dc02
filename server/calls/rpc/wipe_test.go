package rpc

import (
	"testing"

	"google.golang.org/grpc/stats"
)

func TestSecretIsWipedOnlyWhenItsCallHasEnded(t *testing.T) {
	ctx, secret := wiper{}.TagRPC(t.Context(), nil), []byte("ab")
	WipeAfter(ctx, secret)

	wiper{}.HandleRPC(ctx, &stats.InPayload{})
	if string(secret) != "ab" {
		t.Errorf("during the call the secret is %q, want it unchanged", secret)
	}

	wiper{}.HandleRPC(ctx, &stats.End{})
	if string(secret) != "\x00\x00" {
		t.Errorf("after the call the secret is %q, want zeros", secret)
	}
}
