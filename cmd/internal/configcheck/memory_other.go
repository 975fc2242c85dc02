//go:build !linux

package configcheck

// needMemory does nothing, because the file must be for another machine: the agent runs only on Linux.
func (r *Report) needMemory(_, _, _ string) {}
