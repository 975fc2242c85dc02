package proxy

import "bytes"

// maxPipeline bounds the heads of a connection's open requests, as headerMemory counts them.
const maxPipeline = 64 << 10

// newest returns the last of the open exchanges, or nil. It needs h.mu.
func (h *http1Relay) newest() *http1Exchange {
	if len(h.open) == 0 {
		return nil
	}
	return h.open[len(h.open)-1]
}

// mayPipeline reports whether the next request may be forwarded before the response to the previous one. Not after a
// body, which the program might take for a request, nor after an upgrade, whose response decides what follows.
func (h *http1Relay) mayPipeline(previous *http1Exchange) bool {
	r := previous.parsed
	return r.ContentLength == 0 && r.Header["Upgrade"] == nil && !r.Close && h.meter.used < maxPipeline &&
		bytes.Contains(h.requests.buffered(), []byte("\r\n\r\n")) && // no time limit may run during the response
		!h.isClosing()
}

// awaitTurn waits for the response to an earlier request, if there is one. It reports whether another may follow.
func (h *http1Relay) awaitTurn(earlier *http1Exchange) bool {
	if earlier == nil {
		return true
	}
	select {
	case <-earlier.done:
	case <-h.responsesDone:
	}
	return !h.isClosing()
}

// endsWithThisResponse reports whether the oldest open exchange is the connection's last. If so, none can be added.
func (h *http1Relay) endsWithThisResponse() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.closing = h.closing || h.conn.p.draining.Err() != nil
	return h.closing && len(h.open) == 1
}
