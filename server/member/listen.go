package member

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"sync"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/server/member/public"
)

// This file binds the member's ports and its socket.

// listen binds the ports and the socket. It runs first, so that a conflict is reported before anything is changed or a
// join token is spent.
func (m *member) listen(ctx context.Context) error {
	for _, step := range m.listenSteps(ctx) {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// listenSteps returns the steps of listen, which validate runs too.
func (m *member) listenSteps(ctx context.Context) []func() error {
	return []func() error{m.loadNodeVerifiers, m.listenTCP, func() error { return m.listenAdmin(ctx) }, m.listenPublic}
}

func (m *member) loadNodeVerifiers() (err error) {
	m.nodeVerifiers, err = nodeVerifiers(m.c)
	m.machineRoots = rootsDigest(m.c.X509Pop.CAFile)
	return err
}

func (m *member) listenAdmin(ctx context.Context) (err error) {
	if err := dryrun.MakeDirs(ctx, filepath.Dir(m.c.AdminSocket), 0o755); err != nil {
		return fmt.Errorf("creating the directory of admin_socket: %w", err)
	}
	if m.admin, err = m.bindAdmin(m.c.AdminSocket); err != nil {
		return err
	}
	m.closers = append(m.closers, ignoreClosed(m.admin))
	return nil
}

func (m *member) listenTCP() (err error) {
	c := m.c
	if m.tcp, err = m.bind("tcp", c.Listen); err != nil {
		return fmt.Errorf("cannot open the port (listen: %s): %w. Stop the process that uses the port, or choose "+
			"another port",
			c.Listen, err)
	}
	m.closers = append(m.closers, ignoreClosed(m.tcp))
	if m.health, err = m.bind("tcp", c.Health); err != nil {
		return fmt.Errorf("cannot open the port (health: %s): %w. Stop the process that uses the port, or choose "+
			"another port",
			c.Health, err)
	}
	m.closers = append(m.closers, ignoreClosed(m.health))
	return nil
}

func (m *member) listenPublic() (err error) {
	c := m.c
	m.public, err = public.Listen(public.Config{
		Server: c, Log: m.log, VaultAPI: &m.vaultPort, Origins: m.origins, Listen: m.bind,
		ACMEServer: &m.acmePort, ACMECertificate: m.acmeCertificate, Exports: m.exportsHandler(),
		// The store and the CA do not exist yet. They will before the ports are served.
		Bundle: func() *identity.Bundle { return m.store.WorkloadBundle() },
		Stale:  func() bool { return m.node.Staleness() > c.MaxStaleness },
		SVID:   func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return m.ca.EndpointCertificate() },
	})
	if err != nil {
		return err
	}
	m.closers = append(m.closers, m.public)
	return nil
}

// ignoreClosed closes a listener that its user may have closed already.
func ignoreClosed(l net.Listener) io.Closer {
	var once sync.Once
	return closerFunc(func() (err error) {
		once.Do(func() {
			if err = l.Close(); errors.Is(err, net.ErrClosed) {
				err = nil
			}
		})
		return err
	})
}
