package config

import (
	"cmp"
	"net/netip"
	"net/url"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// ACMEServer is the HTTPS port on which ACME clients, such as certbot, order certificates.
type ACMEServer struct {
	Listen string `yaml:"listen"` // host:port for ACME clients, such as :9443; empty: none
	// https://HOST[:PORT] by which clients reach any member's port, the same on every member
	URL string `yaml:"url"`
	// PEM, leaf first, for the host of url; read again when it changes; default: a certificate from this cluster
	CertFile string `yaml:"cert_file"`
	KeyFile  string `yaml:"key_file"` // PEM
	// how long a new root is in /roots.pem before it signs, for hosts that poll that file, up to 24h; default: one
	// period of their timer, if an account has clients
	PublishAhead time.Duration `yaml:"publish_ahead"`
	// IP:port of the DNS server that challenges ask; default: the system's
	Resolver string `yaml:"resolver"`
	HTTPPort int    `yaml:"http_port"` // on which members validate http-01; default: 80
	TLSPort  int    `yaml:"tls_port"`  // on which members validate tls-alpn-01; default: 443
	// other hosts to which an http-01 challenge may redirect, such as acme.example.org or *.example.org
	RedirectHosts []string `yaml:"redirect_hosts"`
}

// Host returns the host of URL, with its port if it has one.
func (a *ACMEServer) Host() string {
	return strings.TrimSuffix(strings.TrimPrefix(a.URL, "https://"), "/")
}

// HostName returns the host of URL without a port or brackets.
func (a *ACMEServer) HostName() string { return (&url.URL{Host: a.Host()}).Hostname() }

func (a *ACMEServer) complete() {
	if a.Listen == "" {
		return
	}
	a.HTTPPort = cmp.Or(a.HTTPPort, 80)
	a.TLSPort = cmp.Or(a.TLSPort, 443)
}

func (a *ACMEServer) validate(f *faults) {
	if a.Listen == "" {
		if a.URL+a.CertFile+a.KeyFile+a.Resolver != "" || a.HTTPPort != 0 || a.TLSPort != 0 ||
			a.PublishAhead != 0 || len(a.RedirectHosts) > 0 {
			f.add("acme_server has settings, but acme_server.listen is missing")
		}
		return
	}
	f.listenAddress("acme_server.listen", a.Listen)
	u, err := url.Parse(a.URL)
	_, notIP := netip.ParseAddr(a.HostName())
	if err != nil || u.Scheme != "https" || u.Host != a.Host() || strings.Contains(u.Host, "*") ||
		notIP != nil && identity.ParseDNSName(a.HostName()) != nil {
		f.add("acme_server.url %q: must be https:// followed by the lower-case host that clients connect to, without "+
			"a path, such as https://ca.example.org:9443", identity.RedactURL(a.URL))
	}
	if (a.CertFile == "") != (a.KeyFile == "") {
		f.add("acme_server.cert_file and acme_server.key_file: set both, or neither")
	} else if a.CertFile != "" {
		f.absolute("acme_server.cert_file", a.CertFile)
		f.absolute("acme_server.key_file", a.KeyFile)
	}
	f.ttl("acme_server.publish_ahead", a.PublishAhead, 0, 24*time.Hour)
	if _, err := netip.ParseAddrPort(a.Resolver); err != nil && a.Resolver != "" {
		f.add("acme_server.resolver %q: expected an IP address and a port, such as 10.0.0.2:53", a.Resolver)
	}
	if a.HTTPPort < 1 || a.HTTPPort > 65535 {
		f.add("acme_server.http_port %d: expected a port from 1 to 65535", a.HTTPPort)
	}
	if a.TLSPort < 1 || a.TLSPort > 65535 {
		f.add("acme_server.tls_port %d: expected a port from 1 to 65535", a.TLSPort)
	}
	for _, host := range a.RedirectHosts {
		if identity.ParseDNSName(host) != nil {
			f.add("acme_server.redirect_hosts %q: expected a lower-case DNS name, such as acme.example.org or "+
				"*.example.org", host)
		}
	}
}
