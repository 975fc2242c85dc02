//go:build !linux

package client

// memberConfigured is false, because members run only on Linux.
func memberConfigured(string) bool { return false }

func agentConfigured() bool { return false }
