// Package cloudguard stops a test binary that contains a cloud's SDK, unless loopback is its only network.
//
// These SDKs look for credentials at the machine's metadata address, and they call the real service unless a test has
// redirected them. On a cloud machine, one mistake in a test would therefore use that machine's account. Every
// package that links an SDK imports this one in a file with the cloud's build tag, so the guard also covers the tests
// of all packages above it. It does nothing in the programs.
package cloudguard

import (
	"fmt"
	"net"
)

// onlyLoopback returns an error unless the list of interfaces is known, and loopback is the only one that is up.
func onlyLoopback(interfaces []net.Interface, err error) error {
	if err != nil {
		return fmt.Errorf("cannot list the network interfaces: %w", err)
	}
	for _, i := range interfaces {
		if i.Flags&net.FlagUp != 0 && i.Flags&net.FlagLoopback == 0 {
			return fmt.Errorf("the network interface %s is up", i.Name)
		}
	}
	return nil
}
