package envoy

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/mesh/intention"
)

const headerXFCC = "X-Forwarded-Client-Cert"

// portOf has no default. With the listener's port, a deny that names the program's would not match.
func portOf(ctx context.Context, at *envoyv1.AttributeContext) (uint16, error) {
	values := metadata.ValueFromIncomingContext(ctx, PortKey)
	if len(values) != 1 {
		return 0, errNoPort
	}
	port, _ := strconv.ParseUint(values[0], 10, 32)
	if values[0] == "destination" {
		port = uint64(at.GetDestination().GetAddress().GetSocketAddress().GetPortValue())
	}
	if port == 0 || port > 65535 {
		return 0, errNoPort
	}
	return uint16(port), nil
}

func clientOf(source *envoyv1.AttributeContext_Peer) net.Addr {
	address := source.GetAddress().GetSocketAddress()
	ip, err := netip.ParseAddr(address.GetAddress())
	if err != nil {
		return nil
	}
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(ip.WithZone(""), uint16(address.GetPortValue())))
}

var errHeaderMap = errors.New("the header_map of the ext_authz request is malformed")

// headersOf returns a request's headers. With encode_raw_headers, Envoy sends them line by line in header_map.
func headersOf(h *envoyv1.AttributeContext_HttpRequest) ([]*envoyv1.HeaderValue, error) {
	if h.HeaderMap == nil {
		return h.Headers, nil
	}
	var m envoyv1.HeaderMap
	if proto.Unmarshal(h.HeaderMap, &m) != nil {
		return nil, errHeaderMap
	}
	return m.Headers, nil
}

// requestOf also returns the names of the headers. Envoy has by now rewritten HTTP/2 into the form of HTTP/1.1.
func requestOf(h *envoyv1.AttributeContext_HttpRequest) (*http.Request, []string, error) {
	lines, err := headersOf(h)
	if err != nil {
		return nil, nil, err
	}
	joined := h.HeaderMap == nil
	r := &http.Request{
		ProtoMajor: 1, Method: string(h.Method), RequestURI: string(h.Path), Host: string(h.Host),
		Header: make(http.Header, len(lines)),
	}
	names := make([]string, 0, len(lines))
	for _, line := range lines {
		key, value := string(line.Key), cmp.Or(string(line.Value), string(line.RawValue))
		if key == ":path" { // h.Path has lost the bytes that are not UTF-8
			r.RequestURI = value
		}
		if key == "" || key[0] == ':' {
			continue
		}
		name := http.CanonicalHeaderKey(key)
		if earlier := r.Header[name]; earlier != nil {
			r.Header[name] = append(earlier, value)
			continue
		}
		names, r.Header[name] = append(names, name), []string{value}
		if joined && strings.Contains(value, ",") &&
			slices.ContainsFunc(intention.PathOverrides(), func(o string) bool {
				return intention.SimilarName(name, o)
			}) {
			r.Header[name] = append(r.Header[name], strings.Split(value, ",")...) // each may have been a line
		}
	}
	if length := r.Header.Get("Content-Length"); length != "" && length != "0" {
		r.ContentLength = -1
	}
	return r, names, nil
}
