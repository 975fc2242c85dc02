package workloadapi

import "context"

const (
	// discount divides the price of discounted work.
	discount = 8
	// maxCredit covers all streams of a connection with requests of 4 KiB.
	maxCredit = streamsPerConn * (workPerCall + 4<<10/bytesPerWork)
)

// Discount lets the connection's next call of this size cost an eighth. It is for a call that a proxy makes for each
// request that it carries, and that was answered from memory.
func (s *Server) Discount(ctx context.Context, size int) {
	if c, ok := connOf(ctx); ok && c.credit.Load() < maxCredit {
		c.credit.Add(int64(min(workPerCall+size/bytesPerWork, maxCredit)))
	}
}

// discounted returns the price of work, which is never nothing. Only the goroutine that reads may call it.
func (c *conn) discounted(work int) int {
	covered := min(int(c.credit.Load()), work)
	c.credit.Add(int64(-covered))
	return work - covered*(discount-1)/discount
}
