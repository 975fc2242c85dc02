//go:build !linux

package nameservice

import "os/exec"

// startWithoutCapabilities starts a program. Only Linux has capabilities.
func startWithoutCapabilities(cmd *exec.Cmd) error { return cmd.Start() }
