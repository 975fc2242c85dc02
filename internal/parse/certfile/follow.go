package certfile

import (
	"crypto/x509"
	"net/http"
	"sync"
)

// Follower keeps a client that trusts a file of roots, so that a server's CA can be replaced without a restart.
type Follower[T any] struct {
	Load  func() (*x509.CertPool, error) // nil roots are the system's
	Build func(*x509.CertPool) (T, error)

	mu      sync.Mutex
	built   bool
	roots   *x509.CertPool
	current T
}

// Get loads the roots, and builds the client if they are new. Once there is a client it stays until the next one can
// be built, because the file may be half written.
func (f *Follower[T]) Get() (T, error) {
	roots, err := f.Load()
	f.mu.Lock()
	defer f.mu.Unlock()
	if err == nil && (!f.built || !roots.Equal(f.roots)) {
		var next T
		if next, err = f.Build(roots); err == nil {
			f.built, f.roots, f.current = true, roots, next
		}
	}
	if f.built {
		return f.current, nil
	}
	return f.current, err
}

// Transport is an HTTP transport that follows a file of roots.
type Transport struct{ clients Follower[*http.Client] }

// NewTransport calls load now and before each request, and build whenever the roots differ.
func NewTransport(
	load func() (*x509.CertPool, error), build func(*x509.CertPool) http.RoundTripper,
) (*Transport, error) {
	t := &Transport{}
	t.clients.Load = load
	t.clients.Build = func(roots *x509.CertPool) (*http.Client, error) {
		if t.clients.built {
			t.clients.current.CloseIdleConnections()
		}
		return &http.Client{Transport: build(roots)}, nil
	}
	if _, err := t.clients.Get(); err != nil {
		return nil, err
	}
	return t, nil
}

// RoundTrip implements http.RoundTripper.
func (t *Transport) RoundTrip(req *http.Request) (*http.Response, error) {
	c, _ := t.clients.Get() // NewTransport has built one
	return c.Transport.RoundTrip(req)
}

// CloseIdleConnections is called by http.Client.CloseIdleConnections.
func (t *Transport) CloseIdleConnections() {
	c, _ := t.clients.Get() // as above
	c.CloseIdleConnections()
}
