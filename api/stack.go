package api

// GrowStack makes the goroutine's stack large enough for a usual call. gRPC starts each call on a small stack, which
// the runtime doubles when needed, at a cost for every frame on it. Growing it once, while it has few frames, is
// cheaper. gRPC's own stream workers would not help: the agents' lasting streams would occupy them all.
//
//go:noinline
func GrowStack(i int) byte {
	var room [8 << 10]byte
	return room[i]
}
