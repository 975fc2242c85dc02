// Package resolve connects to members by name while DNS is slow or partly failing. One unreachable name server delays
// every lookup by five seconds, which is longer than agents and Raft wait for a connection.
//
// A Dialer falls back on a name's last answer, so an address may be out of date. Callers must authenticate the peer.
package resolve

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/netip"
	"sync"
	"time"
)

const (
	// headStart is how long a lookup, or a connection to one address, runs before the alternative is tried.
	headStart = 250 * time.Millisecond
	// lookupTimeout lets the system's resolver get past several name servers that do not answer.
	lookupTimeout = 30 * time.Second
	// maxHosts bounds the remembered answers.
	maxHosts = 1024
)

// Dialer opens TCP connections. The zero value is ready, and is safe for concurrent use.
type Dialer struct {
	// Lookup resolves a name; nil: the system's resolver.
	Lookup func(ctx context.Context, host string) ([]string, error)
	// Connect connects to IP:PORT; nil: a net.Dialer with its defaults.
	Connect func(ctx context.Context, network, address string) (net.Conn, error)
	// HeadStart is how long an attempt of Race runs before the next begins; zero: 250 ms.
	HeadStart time.Duration

	mu      sync.Mutex
	lookups map[string]*lookup // the running or last lookup of each host
}

type lookup struct {
	previous []string // the last answer before this lookup
	done     chan struct{}
	ips      []string // valid once done is closed, like err
	err      error
}

// start returns the running lookup of a host, or starts one. The lookup outlives its caller, so that a caller whose
// timeout is shorter than the resolver's delay succeeds at a later attempt.
func (d *Dialer) start(host string) *lookup {
	l := &lookup{done: make(chan struct{})}
	if _, err := netip.ParseAddr(host); err == nil || host == "" {
		l.ips = []string{host}
		close(l.done)
		return l
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if last := d.lookups[host]; last != nil {
		select {
		case <-last.done:
			l.previous = last.ips
		default:
			return last
		}
	}
	if d.lookups == nil || len(d.lookups) >= maxHosts {
		d.lookups = map[string]*lookup{}
	}
	d.lookups[host] = l
	go d.run(l, host)
	return l
}

func (d *Dialer) run(l *lookup, host string) {
	defer close(l.done)
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	l.ips, l.err = d.LookUpNow(ctx, host)
	dns, _ := errors.AsType[*net.DNSError](l.err)
	if removed := dns != nil && dns.IsNotFound; l.err != nil && !removed && len(l.previous) > 0 {
		l.ips, l.err = l.previous, nil
	}
}

// LookUpNow asks the resolver, and never falls back on an earlier answer.
func (d *Dialer) LookUpNow(ctx context.Context, host string) ([]string, error) {
	if d.Lookup != nil {
		return d.Lookup(ctx, host)
	}
	return net.DefaultResolver.LookupHost(ctx, host)
}

// resolve returns a fresh answer if it comes quickly, and otherwise the last one.
func (d *Dialer) resolve(ctx context.Context, host string) ([]string, error) {
	l := d.start(host)
	var fallback <-chan time.Time
	if len(l.previous) > 0 {
		fallback = time.After(headStart)
	}
	select {
	case <-l.done:
		return l.ips, l.err
	case <-fallback:
		return l.previous, nil
	case <-ctx.Done():
		return nil, &net.DNSError{Name: host, Err: "DNS has not answered yet", IsTimeout: true, UnwrapErr: ctx.Err()}
	}
}

// Await waits until the host of host:port has an address or its lookup has failed. Call it before starting the timeout
// of an attempt that will not be repeated.
func (d *Dialer) Await(ctx context.Context, address string) {
	host, _, _ := net.SplitHostPort(address)
	_, _ = d.resolve(ctx, host) // Dial reports the errors
}

// ConnectFunc connects to an address. It must return soon after ctx ends.
type ConnectFunc func(ctx context.Context, address string) (net.Conn, error)

// Race connects to the addresses with staggered starts, as Happy Eyeballs (RFC 8305) does. The next attempt begins when
// one fails, or when the last has had its head start. Race returns the first success, cancels the other attempts and
// closes their connections, if they have any. Until then it calls failed for each failure, on the caller's goroutine.
// Once ctx has ended, it begins no attempt after the first.
func (d *Dialer) Race(ctx context.Context, addresses []string, connect ConnectFunc,
	failed func(address string, err error)) (winner string, conn net.Conn, ok bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		address string
		conn    net.Conn
		err     error
	}
	results, returned := make(chan result), make(chan struct{})
	defer close(returned)
	attempt := func(address string) {
		conn, err := connect(ctx, address)
		select {
		case results <- result{address, conn, err}:
		case <-returned:
			if err == nil && conn != nil {
				conn.Close()
			}
		}
	}
	for pending := 0; pending > 0 || len(addresses) > 0; {
		var next <-chan time.Time
		if len(addresses) > 0 {
			go attempt(addresses[0])
			addresses, pending = addresses[1:], pending+1
			next = time.After(cmp.Or(d.HeadStart, headStart))
		}
		select {
		case r := <-results:
			if r.err == nil {
				return r.address, r.conn, true
			}
			failed(r.address, r.err)
			pending--
		case <-next:
		}
		if ctx.Err() != nil {
			addresses = nil
		}
	}
	return "", nil, false
}

// Dial connects to host:port. It tries the host's IP addresses with staggered starts, so that a dead one does not use
// up the caller's time.
func (d *Dialer) Dial(ctx context.Context, address string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	ips, err := d.resolve(ctx, host)
	if err != nil {
		return nil, err
	}
	connect := d.Connect
	if connect == nil {
		connect = new(net.Dialer).DialContext
	}
	_, conn, ok := d.Race(ctx, ips, func(ctx context.Context, ip string) (net.Conn, error) {
		return connect(ctx, "tcp", net.JoinHostPort(ip, port))
	}, func(_ string, failure error) { err = cmp.Or(err, failure) })
	if ok {
		return conn, nil
	}
	return nil, cmp.Or[error](err, &net.DNSError{Name: host, Err: "no such host", IsNotFound: true})
}

// DialTLS is Dial followed by a TLS handshake. It sends the host as the server name, by which a load balancer may
// route.
func (d *Dialer) DialTLS(ctx context.Context, address string, conf *tls.Config) (net.Conn, error) {
	raw, err := d.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	conf = conf.Clone()
	conf.ServerName, _, _ = net.SplitHostPort(address)
	conn := tls.Client(raw, conf)
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return conn, nil
}
