package workloadapi

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"sync"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// Private is an additional socket of a Server that stands for one workload. Every client that connects is that
// workload, and no process is inspected. Only the workload must be able to reach the socket, for example through a
// volume that is mounted into its pod alone. If a sandbox such as gVisor hides a pod's processes, there is no other way
// to identify them.
//
// Its callers' resources are charged to the socket alone. An idle socket costs a descriptor and a goroutine that
// accepts.
type Private struct {
	server *Server
	attest attestor.Func
	who    string // the workload's name in logs and errors
	socket *socket
	done   chan struct{} // closed when nothing is accepted any more
	close  func() error
}

// Open binds a socket and serves on it until Close, or until the Server stops. attest identifies the workload at each
// call. It must be cheap, and callers receive its error. who names the workload in messages. mode zero means 0777.
// Errors are those of New.
func (s *Server) Open(path string, mode os.FileMode, who string, attest attestor.Func) (*Private, error) {
	if attest == nil || who == "" {
		return nil, fmt.Errorf("%w: a private Workload API socket needs a workload name and an attestation function. "+
			"This is a bug in the calling program",
			identity.ErrInvalid)
	}
	mode = cmp.Or(mode, 0o777)
	socket, err := s.listen(path, mode)
	if err != nil {
		return nil, err
	}
	p := &Private{server: s, attest: attest, who: who, socket: socket, done: make(chan struct{})}
	p.close = sync.OnceValue(func() error {
		err := p.socket.Close()
		<-p.done
		s.admit.closeConns(func(c *conn) bool { return c.private == p })
		return err
	})
	go func() {
		defer close(p.done)
		// Serve ends with the socket or the server. A broken socket is not repaired: clients notice it, and it is
		// logged.
		if err := s.grpc.Serve(&listener{socket: socket, server: s, private: p}); err != nil &&
			s.stopping.Err() == nil {
			s.log.Debug("stopped serving a workload's private Workload API socket", "socket", path, "error", err)
		}
	}()
	return p, nil
}

// Close ends the socket and every call on it, and takes its file away.
func (p *Private) Close() error { return p.close() }

// open counts a connection against the socket.
func (p *Private) open(c *conn) error { return p.server.admit.openPrivate(c, "volume:"+p.who) }

// collect returns the evidence of the socket's workload.
func (p *Private) collect(ctx context.Context) (*attestor.Workload, error) {
	w, err := p.attest(ctx)
	if err != nil {
		return nil, err
	}
	if w == nil {
		return nil, fmt.Errorf("%w: cannot identify the workload for which this Workload API socket was created. "+
			"This is a bug in Countersign",
			identity.ErrUnavailable)
	}
	return w, nil
}
