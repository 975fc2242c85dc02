package workloadapi

import (
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// A caller whose process cannot be pinned gets nothing, not even bundles. If its connection were simply closed, its
// library could only report a broken pipe. So the connection is accepted without a peer, and Server.begin, which every
// call passes, rejects each call with the likely causes. The connection counts against the usual limits.

// errUnidentified is a fixed text, because the exact reason describes the agent's view of the machine.
var errUnidentified = fmt.Errorf("%w: the agent cannot identify this process. The process may be in a PID namespace "+
	"that the agent cannot see, such as another container's, or the agent may lack CAP_SYS_PTRACE to inspect it, "+
	"or AppArmor may forbid that. The agent's log has the exact reason", identity.ErrUnavailable)

// rejectionLinger is the time for a rejection to reach the caller before its connection is closed.
const rejectionLinger = 2 * time.Second

// reportUnidentified limits its rate, because any local process can cause it.
func (s *Server) reportUnidentified(err error) {
	s.logUnidentified.Do(func() {
		s.log.Error("could not identify the process that connected to the Workload API", "error", err)
	})
}

// requireIdentified rejects a call on a connection without a peer. A process is pinned only when it connects, and the
// cause may pass, such as a lack of file descriptors. So the connection is then closed, and the client makes a new one.
func (c *conn) requireIdentified() error {
	if c.private != nil || c.peer.Load() != nil {
		return nil
	}

	c.rejecting.Do(func() { time.AfterFunc(rejectionLinger, func() { c.Close() }) })
	return errUnidentified
}
