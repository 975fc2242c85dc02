//go:build !linux

package sockopt

import "syscall"

// BindWithoutPort does nothing, because only Linux has the option.
func BindWithoutPort(_, _ string, _ syscall.RawConn) error { return nil }

// AckWithFirstData does nothing, because only Linux has the option.
func AckWithFirstData(_, _ string, _ syscall.RawConn) error { return nil }
