// Package envoyconf writes configurations for Envoy: a bootstrap, and the intentions as RBAC filters.
package envoyconf

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	runproxy "countersign.io/countersign/cmd/internal/run/proxy"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/workloadapi/envoy"
)

const (
	types         = "type.googleapis.com/envoy.extensions."
	maxSocketPath = 107

	targetConnections = 1000000
	agentConnections  = 3 // further checks wait in Envoy, because the agent allows a caller 256 streams
)

// Bootstrap holds the flags of "envoy bootstrap".
type Bootstrap struct {
	Inbound, Outbound []string
	RemoteCallers     bool
	AnyUser           bool   // --same-user=false
	Socket            string // the agent's
	ID                string // empty: the workload's first
	Admin             string // unix:/PATH; empty: off
}

// YAML returns the bootstrap. What users wrote appears only in quoted strings. The error wraps identity.ErrInvalid.
func (b Bootstrap) YAML(ctx context.Context) (string, error) {
	admin, onSocket := strings.CutPrefix(b.Admin, "unix:")
	switch id, err := spiffeid.FromString(b.ID); {
	case len(b.Inbound)+len(b.Outbound) == 0:
		return "", invalid("--inbound or --outbound is required")
	case b.ID != "" && (err != nil || id.Path() == ""):
		return "", invalid("--id %.200q must be an exact SPIFFE ID, such as spiffe://example.org/db", b.ID)
	case !isSocketPath(b.Socket):
		return "", invalid("the Workload API endpoint %.200q is invalid. It must be unix:///PATH, with a path of at "+
			"most %d bytes",
			b.Socket, maxSocketPath)
	case b.Admin != "" && (!onSocket || !isSocketPath(admin)):
		return "", invalid("--admin %.200q must be a Unix socket (unix:/PATH), because anyone who can connect to it "+
			"controls Envoy", b.Admin)
	}
	inbound, files, err := cutRBAC(b.Inbound)
	if err != nil {
		return "", err
	}
	routes, err := runproxy.ParseRoutes(ctx,
		&runproxy.Config{Inbound: inbound, Outbound: b.Outbound, RemoteCallers: b.RemoteCallers, AnyUser: b.AnyUser})
	if err != nil {
		return "", err
	}
	svid := quote(cmp.Or(b.ID, "default"))
	var listeners, clusters strings.Builder
	for i, r := range routes {
		switch {
		case r.Options.ProxyProtocol:
			return "", invalid("%s: the option proxy-protocol is not supported with Envoy. Use the option xfcc instead",
				r.Flag)
		case r.Options.XFCC && r.Options.Protocol == proxy.ProtocolTCP:
			return "", invalid("%s: the option xfcc needs HTTP. Remove protocol=tcp", r.Flag)
		case r.Listen.Path == "" && r.Listen.Port == 0, r.Listen.Path != "" && !isSocketPath(r.Listen.Path):
			return "", invalid("%s: the listen address is invalid. It must have a port from 1 to 65535, or be a "+
				"valid socket path in UTF-8", r.Flag)
		case r.Outbound && r.Listen.Path == "" && !b.AnyUser && !b.RemoteCallers:
			return "", invalid("%s: every user of this machine could call with the workload's identity, because "+
				"Envoy cannot check the user of a TCP connection. Listen on unix:/PATH instead of TCP. If every user "+
				"may call, or if Envoy will run in a pod or container with its own network, add --same-user=false",
				r.Flag)
		case r.Outbound:
			name := fmt.Sprint("outbound_", i+1-len(inbound))
			listeners.WriteString(fill(outboundListener, "NAME", name, "ADDRESS", address(r.Listen, r.Mode),
				"KEEPALIVE", listenerKeepAlive(r.Listen)))
			clusters.WriteString(cluster(name, r.Target, targetConnections) +
				fill(clientTLS, "SVID", svid, "PEER", quote(r.ID.String()),
					"ROOTS", quote(r.ID.TrustDomain().IDString())) + offer(r.Protocol) + intoMesh(r.ServerName))
		default:
			name := fmt.Sprint("inbound_", i+1)
			listeners.WriteString(inboundListenerOf(name, svid, r, files[i]))
			clusters.WriteString(cluster(name, r.Target, targetConnections) + bindTo(r.Options.Source) +
				fill(programProtocol(r)))
		}
	}
	out := preamble
	if b.Admin != "" {
		out += fill(adminSection, "ADDRESS", address(runproxy.Address{Path: admin}, 0o600))
	}
	return out + "static_resources:\n  listeners:\n" + listeners.String() + "  clusters:\n" + agentComment +
		cluster("agent", runproxy.Address{Path: b.Socket}, agentConnections) + fill(agentCluster) +
		clusters.String(), nil
}

func invalid(format string, args ...any) error {
	return fmt.Errorf("%w: %s", identity.ErrInvalid, fmt.Sprintf(format, args...))
}

func isSocketPath(s string) bool { return isPath(s) && len(s) <= maxSocketPath }

func isPath(s string) bool {
	return filepath.IsAbs(s) && utf8.ValidString(s) && !strings.Contains(s, "\x00")
}

// cutRBAC takes the option rbac=FILE, which the proxy does not have, out of each route.
func cutRBAC(flags []string) (routes, files []string, _ error) {
	for _, flag := range flags {
		parts, file := strings.Split(flag, ","), ""
		if i := slices.IndexFunc(parts[1:], func(s string) bool { return strings.HasPrefix(s, "rbac=") }); i >= 0 {
			if file = strings.TrimPrefix(parts[i+1], "rbac="); !isPath(file) || slices.Contains(files, file) {
				return nil, nil, invalid("--inbound %.200q: cannot use the file in the option rbac=. Give an "+
					"absolute path that no other --inbound uses", flag)
			}
			parts = slices.Delete(parts, i+1, i+2)
		}
		routes, files = append(routes, strings.Join(parts, ",")), append(files, file)
	}
	return routes, files, nil
}

// quote returns a YAML string. The text must be UTF-8, for which Go's escapes are YAML's too.
func quote(s string) string { return strconv.QuoteToASCII(s) }

// fill replaces each $NAME in one pass, so a value is never taken for a name.
func fill(text string, pairs ...string) string {
	pairs = append(pairs, "TYPES", types, "SDS", sdsConfig, "HTTP2", http2Options, "CASE", preserveCase)
	for i := 0; i < len(pairs); i += 2 {
		pairs[i] = "$" + pairs[i]
	}
	return strings.NewReplacer(pairs...).Replace(text)
}

func address(a runproxy.Address, mode uint32) string {
	switch {
	case a.Path != "" && mode != 0:
		return fmt.Sprintf("{pipe: {path: %s, mode: %d}}", quote(a.Path), mode)
	case a.Path != "":
		return fmt.Sprintf("{pipe: {path: %s}}", quote(a.Path))
	}
	return fmt.Sprintf("{socket_address: {address: %s, port_value: %d}}", quote(cmp.Or(a.Host, "0.0.0.0")), a.Port)
}

func cluster(name string, target runproxy.Address, connections int) string {
	kind := "STATIC"
	if _, err := netip.ParseAddr(target.Host); err != nil && target.Path == "" {
		kind = "STRICT_DNS\n    dns_lookup_family: V4_PREFERRED"
	}
	text := fill(clusterHead, "NAME", name, "KIND", kind, "ADDRESS", address(target, 0),
		"CONNECTIONS", strconv.Itoa(connections))
	if target.Path == "" {
		text += "    upstream_connection_options: {" + keepAlive + "}\n"
	}
	return text
}

// offer continues clientTLS with the ALPN offer of an outbound route.
func offer(p proxy.Protocol) string {
	switch p {
	case proxy.ProtocolHTTP1:
		return "          alpn_protocols: [http/1.1]\n"
	case proxy.ProtocolHTTP2:
		return "          alpn_protocols: [h2]\n"
	}
	return ""
}

// intoMesh ends clientTLS and its cluster for a route with the option mesh. The socket option is that of
// sockopt.AckWithFirstData, which keeps a permissive pod's greeting from overtaking the ClientHello.
func intoMesh(serverName string) string {
	if serverName == "" {
		return ""
	}
	return "        sni: " + quote(serverName) + `
    upstream_bind_config:
      socket_options: [{description: TCP_QUICKACK, level: 6, name: 12, int_value: 0, state: STATE_PREBIND}]
`
}

// bindTo continues a cluster with the address from which Envoy calls it.
func bindTo(source netip.Addr) string {
	if !source.IsValid() {
		return ""
	}
	return fill(bindConfig, "SOURCE", quote(source.String()))
}

func listenerKeepAlive(a runproxy.Address) string {
	if a.Path != "" {
		return ""
	}
	return "    " + keepAlive + "\n"
}

// programProtocol returns the HTTP options of an inbound route's cluster. If the route names no version, the program
// gets the client's, as it does from the proxy.
func programProtocol(r runproxy.Route) string {
	switch {
	case r.Options.Protocol == proxy.ProtocolHTTP1:
		return httpCluster + fixedVersion + http1Cluster
	case r.Options.Protocol == proxy.ProtocolHTTP2:
		return httpCluster + fixedVersion + http2Cluster
	case r.Options.XFCC:
		return httpCluster + clientsVersion + http1Cluster + http2Cluster
	}
	return ""
}

func inboundListenerOf(name, svid string, r runproxy.Route, rbacFile string) string {
	port := fmt.Sprintf(`{key: %s, value: "%d"}`, envoy.PortKey, r.Target.Port)
	var filters, alpn string
	switch p := r.Options.Protocol; {
	case p == proxy.ProtocolHTTP1, p == proxy.ProtocolHTTP2, r.Options.XFCC:
		check := fill(httpCheck, "PORT", port)
		if rbacFile != "" {
			check = fill(httpRBAC, "FILE", quote(rbacFile), "ODD", quote(oddHeaderName))
		}
		removed := "[x-forwarded-client-cert]"
		if r.Options.XFCC {
			removed = "[]"
		}
		filters = fill(httpFilters, "NAME", name, "CHECK", check, "REMOVED", removed, "UPGRADES", quote(otherUpgrades))
		if alpn = "h2, http/1.1"; p == proxy.ProtocolAuto {
			alpn = "http/1.1, h2" // the program may not speak HTTP/2
		}
	case rbacFile != "":
		filters = fill(networkRBAC+tcpFilter, "NAME", name, "FILE", quote(rbacFile))
	default:
		filters = fill(networkCheck+tcpFilter, "NAME", name, "PORT", port)
	}
	return fill(inboundListener, "NAME", name, "ADDRESS", address(r.Listen, 0), "SVID", svid, "ALPN", alpn,
		"KEEPALIVE", listenerKeepAlive(r.Listen)) + filters
}
