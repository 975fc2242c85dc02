package proxy

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/proxy"
)

// maxSocketPath is what sockaddr_un holds besides the final zero.
const maxSocketPath = 107

// address is a TCP address or the path of a Unix socket.
type address struct {
	host string // empty: all of this machine's
	port uint16
	path string
}

func (a address) String() string {
	if a.path != "" {
		return "unix:" + a.path
	}
	return net.JoinHostPort(a.host, strconv.Itoa(int(a.port)))
}

var (
	hostName  = regexp.MustCompile(`^[A-Za-z0-9_.-]*$`)
	routeName = regexp.MustCompile(`^[A-Z][A-Z0-9]{0,31}$`) // without _, so that DB_PORT cannot collide with DB's port
)

func parseAddress(s string) (address, error) {
	host, port, err := net.SplitHostPort(s)
	n, badPort := strconv.ParseUint(port, 10, 16)
	if _, notIP := netip.ParseAddr(host); err != nil || badPort != nil || len(host) > 254 ||
		notIP != nil && !hostName.MatchString(host) {
		return address{}, fmt.Errorf("address %.80q must have the form host:port, such as 127.0.0.1:8080 or [::1]:8080",
			s)
	}
	return address{host: host, port: uint16(n)}, nil
}

// parseListen reads a TCP address to listen on. It takes no names, so DNS never decides who can reach a listener.
func parseListen(s string) (address, error) {
	a, err := parseAddress(s)
	if a.host == "localhost" {
		a.host = "127.0.0.1"
	}
	if _, notIP := netip.ParseAddr(a.host); a.host != "" && notIP != nil {
		return a, fmt.Errorf("address %.80q has a hostname, but a listener needs IP:PORT or :PORT", s)
	}
	return a, err
}

// local reports whether only this machine can reach a listener.
func (a address) local() bool { return a.path != "" || net.ParseIP(a.host).IsLoopback() }

// route is one --inbound or --outbound.
type route struct {
	flag           string // as typed, for messages
	outbound       bool
	listen, target address

	in proxy.Inbound // the options of an inbound route

	id       spiffeid.ID
	protocol proxy.Protocol
	name     string      // in the environment of exec
	mode     fs.FileMode // of a Unix socket
	users    []uint32    // who may connect; nil: the proxy does not check

	serverName string // from the option mesh; empty: the target's host
}

func parseRoute(s string, outbound bool) (*route, error) {
	r := &route{flag: fmt.Sprintf("--inbound %.200q", s), outbound: outbound, mode: 0o600}
	want := "LISTEN=TARGET, such as :8443=127.0.0.1:8080"
	if outbound {
		r.flag = fmt.Sprintf("--outbound %.200q", s)
		want = "LISTEN=TARGET,SPIFFE-ID, such as 127.0.0.1:5432=db.shop:8443,spiffe://example.org/db"
	}
	parts := strings.Split(s, ",")
	listen, target, ok := strings.Cut(parts[0], "=")
	if !ok || outbound && len(parts) < 2 {
		return nil, fmt.Errorf("%s must have the form %s", r.flag, want)
	}
	if err := r.parse(listen, target, parts[1:]); err != nil {
		return nil, fmt.Errorf("%s: %w", r.flag, err)
	}
	return r, nil
}

func (r *route) parse(listen, target string, options []string) (err error) {
	if path, ok := strings.CutPrefix(listen, "unix:"); ok && r.outbound {
		r.listen.path = filepath.Clean(path)
		if !filepath.IsAbs(path) || len(r.listen.path) > maxSocketPath {
			return fmt.Errorf("the socket must have an absolute path of at most %d bytes, such as "+
				"unix:/run/web/db.sock", maxSocketPath)
		}
	} else if r.listen, err = parseListen(listen); err != nil {
		return err
	}
	if r.target, err = parseAddress(target); err != nil {
		return err
	}
	if r.target.host == "" || r.target.port == 0 {
		return errors.New("the target needs a host and a port, such as 127.0.0.1:8080")
	}
	set := r.setInboundOption
	if r.outbound {
		if r.id, err = parseID(options[0]); err != nil {
			return err
		}
		set, options = r.setOutboundOption, options[1:]
	}
	for _, option := range options {
		if err := set(option); err != nil {
			return err
		}
	}
	return nil
}

func parseID(s string) (spiffeid.ID, error) {
	id, err := spiffeid.FromString(s)
	if err != nil || id.Path() == "" {
		return id, fmt.Errorf("%.200q must be one exact SPIFFE ID, such as spiffe://example.org/db", s)
	}
	return id, nil
}

func (r *route) setInboundOption(option string) (err error) {
	switch key, value, _ := strings.Cut(option, "="); {
	case option == "xfcc":
		r.in.XFCC = true
	case option == "proxy-protocol":
		r.in.ProxyProtocol = true
	case key == "protocol" && value != "":
		r.in.Protocol, err = proxy.ParseProtocol(value)
	case key == "source":
		r.in.Source, err = parseSource(value, r.target)
	default:
		err = fmt.Errorf("unknown option %.40q. Use xfcc, proxy-protocol, protocol=NAME or source=IP. To add another "+
			"port, repeat the flag", option)
	}
	return err
}

func parseSource(value string, target address) (netip.Addr, error) {
	source, err := netip.ParseAddr(value)
	source = source.Unmap()
	if err != nil || source.IsUnspecified() || source.IsMulticast() {
		return source, fmt.Errorf("source %.80q must be an IP address of this machine, such as 127.0.0.6", value)
	}
	if ip, err := netip.ParseAddr(target.host); err == nil && ip.Unmap().Is4() != source.Is4() {
		return source, fmt.Errorf("source %s and target %s must both be IPv4 or both be IPv6", source, ip)
	}
	return source, nil
}

// checkSource fails if this machine lacks the address, so that the start fails instead of every call.
func (r *route) checkSource() error {
	if !r.in.Source.IsValid() {
		return nil
	}
	probe, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(r.in.Source, 0)))
	if err != nil {
		return fmt.Errorf("%w: cannot use the source address of %s (%v). Choose an address of this machine, such as "+
			"127.0.0.6",
			identity.ErrInvalid, r.flag, err)
	}
	return probe.Close()
}

func (r *route) setOutboundOption(option string) error {
	switch key, value, _ := strings.Cut(option, "="); key {
	case "protocol":
		protocol, err := proxy.ParseProtocol(value)
		if err != nil || protocol == proxy.ProtocolAuto {
			return fmt.Errorf("protocol %.20q must be tcp, http1 or http2", value)
		}
		r.protocol = protocol
	case "mesh":
		if r.serverName != "" {
			return errors.New("the option mesh is given twice. To call another Service or port, repeat the flag")
		}
		name, err := meshServerName(option)
		if err != nil {
			return err
		}
		r.serverName = name
	case "name":
		if r.name = strings.ToUpper(value); !routeName.MatchString(r.name) {
			return fmt.Errorf("name %.40q must be a letter followed by up to 31 letters and digits", value)
		}
	case "mode":
		mode, err := strconv.ParseUint(value, 8, 9)
		if err != nil || r.listen.path == "" {
			return fmt.Errorf("cannot use mode %.40q. A mode must be octal permissions such as 0660, on a unix:/PATH "+
				"listener", value)
		}
		r.mode = fs.FileMode(mode)
	default:
		return fmt.Errorf("unknown option %.40q. Use name=NAME, mode=OCTAL, protocol=NAME, mesh or "+
			"mesh=SERVICE.NAMESPACE:PORT. To add another port, repeat the flag", option)
	}
	return nil
}

// parseRoutes returns the routes of c, the inbound ones first.
func parseRoutes(ctx context.Context, c *Config) ([]*route, error) {
	var routes []*route
	for i, s := range slices.Concat(c.Inbound, c.Outbound) {
		r, err := parseRoute(s, i >= len(c.Inbound))
		if err != nil {
			return nil, err
		}
		if r.outbound && r.name == "" {
			r.name = strconv.Itoa(i - len(c.Inbound) + 1)
		}
		if r.outbound && !r.listen.local() && !c.RemoteCallers {
			return nil, fmt.Errorf("%s listens on a non-loopback address, so anyone who can connect could use your "+
				"identity. Listen on 127.0.0.1, [::1] or unix:/PATH, or add --allow-remote-callers", r.flag)
		}
		for _, o := range routes {
			if o.listen == r.listen && (r.listen.port != 0 || r.listen.path != "") {
				return nil, fmt.Errorf("%s and %s listen on the same address. Use different addresses", o.flag, r.flag)
			}
			if r.outbound && o.name == r.name {
				return nil, fmt.Errorf("%s and %s have the same name. Use different names", o.flag, r.flag)
			}
		}
		routes = append(routes, r)
	}
	return routes, refuseLoops(ctx, routes)
}

// refuseLoops fails if a connection would come back to the listener that it entered by. A service may call itself
// through its own inbound listener.
func refuseLoops(ctx context.Context, routes []*route) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second) // a slow resolver must not hold up the start
	defer cancel()
	for _, start := range routes {
		returns := map[*route]bool{}
		var follow func(*route) bool
		follow = func(r *route) bool {
			if _, seen := returns[r]; !seen {
				returns[r] = false
				// Hosts are compared last, so a name is resolved only if the ports form a loop.
				returns[r] = slices.ContainsFunc(routes, func(next *route) bool {
					return r.target.port == next.listen.port && (next == start || follow(next)) &&
						reaches(ctx, r.target.host, next.listen.host)
				})
			}
			return returns[r]
		}
		if follow(start) {
			return fmt.Errorf(
				"%s forms a loop, because its target leads back to its listener. Use different ports for the proxy "+
					"and your application",
				start.flag)
		}
	}
	return nil
}

// reaches reports whether a connection to host arrives at a listener on listenHost. A name that does not resolve
// reaches nothing.
func reaches(ctx context.Context, host, listenHost string) bool {
	ips, _ := net.DefaultResolver.LookupIP(ctx, "ip", host)
	return slices.ContainsFunc(ips, func(ip net.IP) bool {
		if bound := net.ParseIP(listenHost); listenHost != "" && !bound.IsUnspecified() {
			return ip.Equal(bound) || ip.IsUnspecified() && bound.IsLoopback()
		}
		own, _ := net.InterfaceAddrs()
		return ip.IsLoopback() || ip.IsUnspecified() || slices.ContainsFunc(own, func(a net.Addr) bool {
			n, ok := a.(*net.IPNet)
			return ok && n.IP.Equal(ip)
		})
	})
}
