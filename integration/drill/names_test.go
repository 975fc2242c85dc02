//go:build integration

package drill

import (
	"net"
	"net/netip"
	"strings"

	"countersign.io/countersign/integration/cluster"
)

// serveNames runs the machines' DNS server. Entries in /etc/hosts would not do, because Go programs cache that file
// for five seconds, and so a running member would not find a machine that has just booted.
func (d *drill) serveNames() {
	conn, err := net.ListenPacket("udp", net.JoinHostPort(d.net.IP(""), "53"))
	d.must(err)
	d.t.Cleanup(func() { conn.Close() })
	d.publishNames()
	go cluster.ServeDNS(conn, func(name string) ([]netip.Addr, bool) {
		addrs, known := (*d.names.Load())[strings.TrimSuffix(name, ".")]
		return addrs, known
	})
}

// publishNames gives each running machine its name. ca.example.org and bundle.example.org lead to all members.
func (d *drill) publishNames() {
	names := map[string][]netip.Addr{providerName: {netip.MustParseAddr(d.net.IP(""))}}
	for _, m := range d.running() {
		own := []string{m.name, m.name + ".example.org"}
		if strings.HasPrefix(m.name, "ca-") {
			own = append(own, "ca.example.org", "bundle.example.org")
		}
		for _, name := range own {
			names[name] = append(names[name], netip.MustParseAddr(m.ip))
		}
	}
	d.names.Store(&names)
}
