//go:build !linux

package localsocket

// Find finds nothing, because members and agents run only on Linux.
func Find([]string) (string, bool) { return "", false }
