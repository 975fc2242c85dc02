package mesh

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
)

// DefaultPort is the first of the proxy's three ports.
const DefaultPort = 4810

// maxListed bounds each list of a Pod but its probes.
const maxListed = 256

// The protocols that a pod can name for its ports.
const (
	ProtocolTCP         = "tcp"          // the default: HTTP is parsed only where an HTTP rule applies
	ProtocolHTTP        = "http"         // HTTP/1.1, HTTP/2 or gRPC without TLS: always parsed, so requests are counted
	ProtocolServerFirst = "server-first" // a plaintext caller waits for the program's greeting
)

// Pod is what the injection tells a pod's proxy. It stands in the container's arguments, which cannot be edited later,
// so the directory reads it there too.
type Pod struct {
	Port         uint16            `json:"port"` // see OutboundPort, InboundPort and ProbePort
	SkipInbound  []uint16          `json:"skip_inbound,omitempty"`
	SkipOutbound []uint16          `json:"skip_outbound,omitempty"`
	Protocols    map[uint16]string `json:"protocols,omitempty"`
	Outside      []Outside         `json:"outside,omitempty"`
	Probes       []Probe           `json:"probes,omitempty"`
	// Permissive are the inbound ports that accept plaintext beside mutual TLS, even in a strict namespace.
	Permissive []uint16 `json:"permissive,omitempty"`
	// MetricsReaders are the patterns of the IDs that may read MetricsPort. No annotation sets them.
	MetricsReaders []string `json:"metrics_readers,omitempty"`
	// OutsideHosts are not part of Outside, because the format of a Pod allows no host name there.
	OutsideHosts []OutsideHost `json:"outside_hosts,omitempty"`
}

// OutboundPort receives the program's captured connections, on loopback.
func (p *Pod) OutboundPort() uint16 { return p.Port }

// InboundPort receives the captured connections to the program.
func (p *Pod) InboundPort() uint16 { return p.Port + 1 }

// ProbePort serves /live, /ready, /metrics and the paths of Probes in plain HTTP. It is not captured.
func (p *Pod) ProbePort() uint16 { return p.Port + 2 }

// MetricsPort serves the metrics with names by mutual TLS, and exists only if there are MetricsReaders. It is not
// captured, so neither an intention nor the permissive mode can open it. To a caller's proxy it is a port of the mesh.
func (p *Pod) MetricsPort() uint16 { return p.Port + 3 }

// Uncaptured returns the inbound ports beside ProbePort whose connections are not redirected.
func (p *Pod) Uncaptured() []uint16 {
	if len(p.MetricsReaders) == 0 {
		return p.SkipInbound
	}
	return append(slices.Clone(p.SkipInbound), p.MetricsPort())
}

// CheckMetrics says why a pod with MetricsReaders cannot have a MetricsPort.
func (p *Pod) CheckMetrics() error {
	if len(p.MetricsReaders) > 0 && (p.MetricsPort() < p.Port || len(p.Uncaptured()) > maxListed) {
		return fmt.Errorf("cannot reserve a port for the proxy's metrics. The annotation %s must be below 65533, and "+
			"%s must list fewer than %d ports", AnnotationProxyPort, AnnotationSkipInbound, maxListed)
	}
	return nil
}

// Probe is a probe or a lifecycle hook of the kubelet that the proxy carries out at the pod's own address.
type Probe struct {
	At      string     `json:"at"`   // its path on ProbePort, below /probe/
	Kind    string     `json:"kind"` // http, https, tcp or grpc
	Port    uint16     `json:"port"`
	Path    string     `json:"path,omitempty"`    // with the query; of grpc: the service
	Headers [][]string `json:"headers,omitempty"` // pairs of name and value
	Timeout int32      `json:"timeout,omitempty"` // seconds; 0: for as long as the kubelet waits
}

// Encode returns JSON without a dollar sign, because the kubelet expands $(NAME) in arguments.
func (p *Pod) Encode() string {
	data, _ := json.Marshal(p) // no field can fail
	return strings.ReplaceAll(string(data), "$", `\u0024`)
}

// DecodePod is the inverse of Encode. It ignores the fields of later releases.
func DecodePod(text string) (*Pod, error) {
	var raw struct {
		Pod
		Outside []*Outside `json:"outside"` // as a value, null would become the entry that allows everything
	}
	err := json.Unmarshal([]byte(text), &raw)
	p := raw.Pod
	switch {
	case err != nil:
	case max(len(p.SkipInbound), len(p.SkipOutbound), len(p.Protocols), len(raw.Outside)) > maxListed,
		max(len(p.Permissive), len(p.OutsideHosts)) > maxListed:
		err = fmt.Errorf("a list has more than %d items", maxListed)
	case slices.Contains(raw.Outside, nil), slices.Contains(p.OutsideHosts, OutsideHost{}),
		slices.Contains(slices.Concat(p.SkipInbound, p.SkipOutbound, p.Permissive), 0):
		err = errors.New("a list has an empty item")
	default:
		err = errors.Join(checkProxyPort(p.Port), p.CheckMetrics())
	}
	if err != nil {
		return nil, fmt.Errorf("reading the pod's mesh settings: %w", err)
	}
	for _, o := range raw.Outside {
		p.Outside = append(p.Outside, *o)
	}
	return &p, nil
}

func checkProxyPort(port uint16) error {
	if port < 1024 || port > 65533 {
		return fmt.Errorf("port %d must be between 1024 and 65533, because the proxy uses three consecutive "+
			"unprivileged ports", port)
	}
	return nil
}

// ParseAnnotations returns a pod's settings without its probes. The error names every annotation that is wrong.
func ParseAnnotations(annotations map[string]string) (*Pod, error) {
	p := &Pod{Port: DefaultPort}
	var faults []error
	read := func(name string, parse func(string) error) {
		if value, ok := annotations[name]; ok {
			if err := parse(value); err != nil {
				faults = append(faults, fmt.Errorf("annotation %s: %w", name, err))
			}
		}
	}
	read(AnnotationProxyPort, func(s string) (err error) {
		if p.Port, err = parsePort(strings.TrimSpace(s)); err != nil {
			return err
		}
		return checkProxyPort(p.Port)
	})
	read(AnnotationSkipInbound, func(s string) (err error) { p.SkipInbound, err = ParsePorts(s); return err })
	read(AnnotationSkipOutbound, func(s string) (err error) { p.SkipOutbound, err = ParsePorts(s); return err })
	read(AnnotationPermissive, func(s string) (err error) { p.Permissive, err = ParsePorts(s); return err })
	read(AnnotationProtocols, func(s string) error { return EachListed(s, p.addProtocol) })
	read(AnnotationOutside, func(s string) error {
		return EachListed(s, func(item string) error {
			var o Outside
			err := o.UnmarshalText([]byte(item))
			p.Outside = append(p.Outside, o)
			return err
		})
	})
	read(AnnotationOutsideHosts, func(s string) error { return EachListed(s, p.addOutsideHost) })
	return p, errors.Join(faults...)
}

func (p *Pod) addProtocol(item string) error {
	number, protocol, _ := strings.Cut(item, "=")
	port, err := parsePort(number)
	if err != nil || !slices.Contains([]string{ProtocolTCP, ProtocolHTTP, ProtocolServerFirst}, protocol) {
		return fmt.Errorf("%.40q must be PORT=tcp, PORT=http (also for HTTP/2 and gRPC) or PORT=server-first", item)
	}
	if p.Protocols[port] != "" {
		return fmt.Errorf("port %d is named twice", port)
	}
	if p.Protocols == nil {
		p.Protocols = map[uint16]string{}
	}
	p.Protocols[port] = protocol
	return nil
}

// EachListed visits the items of an annotation, which commas or white space separate, until the first error.
func EachListed(list string, visit func(item string) error) error {
	items := strings.Fields(strings.ReplaceAll(list, ",", " "))
	if len(items) > maxListed {
		return fmt.Errorf("the list has too many items (%d, the limit is %d)", len(items), maxListed)
	}
	for _, item := range items {
		if err := visit(item); err != nil {
			return err
		}
	}
	return nil
}

// ParsePorts returns the ports of a list, sorted and without duplicates.
func ParsePorts(list string) (ports []uint16, err error) {
	err = EachListed(list, func(item string) error {
		port, err := parsePort(item)
		ports = append(ports, port)
		return err
	})
	slices.Sort(ports)
	return slices.Compact(ports), err
}

// Outside is a destination without a proxy that a strict pod may reach. With neither Service nor Range, it is any.
type Outside struct {
	Service Service
	Range   netip.Prefix
	Port    uint16 // 0: any
}

// Matches takes the address that was dialled, and the Services that it belongs to.
func (o Outside) Matches(to netip.AddrPort, services []Service) bool {
	addr := to.Addr().Unmap().WithZone("")
	return (o.Port == 0 || o.Port == to.Port()) && (!o.Range.IsValid() || o.Range.Contains(addr)) &&
		(o.Service == Service{} || slices.Contains(services, o.Service))
}

// Ineffective says why the entry can open nothing, and what to write instead, or returns "". exists reports whether
// the Service's namespace exists, and alias whether the Service is of type ExternalName.
func (o Outside) Ineffective(exists, alias bool) string {
	const instead = "List the host's DNS name and port in the annotation " + AnnotationOutsideHosts
	switch addr := o.Range.Addr(); {
	case o.Range.IsSingleIP() && addr.IsUnspecified():
		return "no connection goes to that address. Write * for any address"
	case addr.IsLoopback() && o.Range.Bits() >= 8:
		return "loopback connections never go through the proxy. Remove this item"
	case o.Service == Service{}:
	case !exists:
		return "it is read as SERVICE.NAMESPACE, and there is no namespace " + o.Service.Namespace + ". " + instead
	case alias:
		return "a Service of type ExternalName is only a DNS name. " + instead
	}
	return ""
}

// UnmarshalText reads SERVICE.NAMESPACE, an address, a range or *, each with an optional :PORT.
func (o *Outside) UnmarshalText(text []byte) (err error) {
	*o = Outside{}
	host := string(text)
	if h, port, splitErr := net.SplitHostPort(host); splitErr == nil {
		if o.Port, err = parsePort(port); err != nil {
			return err
		}
		host = h
	}
	if addr, addrErr := netip.ParseAddr(host); addrErr == nil && addr.Zone() == "" {
		o.Range = netip.PrefixFrom(addr.Unmap(), addr.Unmap().BitLen())
	} else if prefix, prefixErr := netip.ParsePrefix(host); prefixErr == nil {
		if o.Range = prefix.Masked(); o.Range.Addr().Is4In6() {
			o.Range = netip.PrefixFrom(o.Range.Addr().Unmap(), o.Range.Bits()-96)
		}
	} else if host != "*" {
		o.Service, err = ParseService(host)
	}
	// Digits alone, such as 10.1, are a mistyped address.
	if err != nil || strings.Trim(host, "0123456789") == "." {
		return fmt.Errorf("%.140q must be SERVICE.NAMESPACE, an IP address, a CIDR range or *, each with an optional "+
			":PORT, such as db.legacy, 10.1.0.0/16:5432 or *:443. DNS names belong in the annotation %s",
			text, AnnotationOutsideHosts)
	}
	return nil
}

// MarshalText is the inverse of UnmarshalText.
func (o Outside) MarshalText() ([]byte, error) {
	host := "*"
	if o.Range.IsValid() {
		host = o.Range.String()
	} else if o.Service != (Service{}) {
		host = o.Service.String()
	}
	if o.Port != 0 {
		host = net.JoinHostPort(host, fmt.Sprint(o.Port))
	}
	return []byte(host), nil
}
