// Package stack gives a new goroutine the stack that it will need. The runtime doubles a stack when it is full, at a
// cost for every frame on it. Growing it once, while it has few frames, saves a twentieth of a small call.
//
// gRPC's stream workers would keep their stacks, but streams that stay open would occupy them all.
package stack

// ForCall makes the stack 16 KiB at least.
func ForCall() { large(0) }

// ForStream makes the stack 8 KiB at least. It is for goroutines of which thousands may wait.
func ForStream() { small(0) }

// The frames of large and small are checked on entry. They are never written, because i is always 0.

//go:noinline
func large(i int) byte {
	if i == 0 {
		return 0
	}
	var frame [8 << 10]byte
	return frame[i]
}

//go:noinline
func small(i int) byte {
	if i == 0 {
		return 0
	}
	var frame [4 << 10]byte
	return frame[i]
}
