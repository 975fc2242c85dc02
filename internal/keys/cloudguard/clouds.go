//go:build aws || gcp || azure

package cloudguard

import (
	"fmt"
	"net"
	"os"
	"testing"
)

func init() {
	if !testing.Testing() {
		return
	}
	if err := onlyLoopback(net.Interfaces()); err != nil {
		fmt.Fprintf(os.Stderr, "Tests that are built with a cloud's tag run only on loopback, but %v.\n"+
			"To run them, put integration/isolate before the go test command.\n", err)
		os.Exit(1)
	}
}
