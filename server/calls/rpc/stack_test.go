//go:build !race

package rpc

import (
	"context"
	"runtime"
	"runtime/metrics"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	nodev1 "countersign.io/countersign/api/node/v1"
)

// idleStream is an agent's stream on which nothing is sent.
type idleStream struct{ grpc.ServerStream }

func (idleStream) SetTrailer(metadata.MD) {}

func (idleStream) Context() context.Context {
	return peer.NewContext(context.Background(), &peer.Peer{AuthInfo: Caller{Kind: Agent}})
}

// usedStack returns how many bytes of their stacks all goroutines use.
func usedStack() int {
	runtime.GC()
	sample := []metrics.Sample{{Name: "/gc/scan/stack:bytes"}}
	metrics.Read(sample)
	return int(sample[0].Value.Uint64())
}

// The race detector enlarges every frame, so this test runs only without it.
func TestOpenStreamKeepsLittleOnItsStack(t *testing.T) {
	const streams, limit = 200, 1400
	w := newWorld(t)
	var running sync.WaitGroup
	defer running.Wait()
	opened, end := make(chan error, 2*streams), make(chan struct{})
	defer close(end)
	handler := func(any, grpc.ServerStream) error {
		opened <- nil
		<-end
		return nil
	}

	before := usedStack()
	info := &grpc.StreamServerInfo{FullMethod: nodev1.Node_Sync_FullMethodName}
	for range streams {
		running.Go(func() { opened <- w.srv.stream(nil, idleStream{}, info, handler) })
		if err := <-opened; err != nil {
			t.Fatalf("opening a stream: %v", err)
		}
	}

	if got := (usedStack() - before) / streams; got > limit {
		t.Errorf("an open stream uses %d bytes of its stack, want at most %d", got, limit)
	}
}
