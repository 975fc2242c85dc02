//go:build !linux

package client

import "google.golang.org/grpc"

// socketOptions has nothing to add on a system where no member runs.
func socketOptions(string) []grpc.DialOption { return nil }
