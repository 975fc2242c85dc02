package envoy

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/intention"
	"countersign.io/countersign/proxy"
)

const (
	headerXFCC = "X-Forwarded-Client-Cert"
	maxChains  = 1024 // verdicts kept for one destination
	maxChain   = 16   // certificates, as in the proxy
)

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

var errHeaderMap = errors.New("the check's header_map is malformed")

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
			slices.ContainsFunc(proxy.PathOverrides(), func(o string) bool { return intention.SimilarName(name, o) }) {
			r.Header[name] = append(r.Header[name], strings.Split(value, ",")...) // each may have been a line
		}
	}
	if length := r.Header.Get("Content-Length"); length != "" && length != "0" {
		r.ContentLength = -1
	}
	return r, names, nil
}

// chains finds revoked authorities in clients' chains. A check holds the leaf at most, but Envoy can put the chain that
// it verified into X-Forwarded-Client-Cert. That header can only ever deny.
type chains struct {
	mu       sync.Mutex
	revoked  *api.Revoked
	verdicts map[[sha256.Size]byte]string
}

// refusal returns a reason to deny, or "". It checks every chain in the header, because Envoy's own cannot be told
// apart: the client's header may come before it, and the client's SANs follow it unescaped.
func (c *chains) refusal(xfcc []string, revoked *api.Revoked) string {
	for _, rest := range strings.Split(strings.Join(xfcc, ","), `Chain="`)[1:] {
		chain, _, _ := strings.Cut(rest, `"`)
		if reason := c.verdict(chain, revoked); reason != "" {
			return reason
		}
	}
	return ""
}

// verdict is chainRefusal with a cache.
func (c *chains) verdict(chain string, revoked *api.Revoked) string {
	key := sha256.Sum256([]byte(chain))
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.revoked != revoked || len(c.verdicts) >= maxChains {
		c.revoked, c.verdicts = revoked, map[[sha256.Size]byte]string{}
	}
	reason, known := c.verdicts[key]
	if !known {
		reason = chainRefusal(chain, revoked.IDs)
		c.verdicts[key] = reason
	}
	return reason
}

func chainRefusal(escaped string, revoked []string) string {
	text, _ := url.PathUnescape(escaped)
	block, rest := pem.Decode([]byte(text))
	if block == nil {
		return proxy.ReasonBadSVID
	}
	for n := 1; block != nil; n++ {
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil || n > maxChain {
			return proxy.ReasonBadSVID
		}
		own, above := hex.EncodeToString(cert.SubjectKeyId), hex.EncodeToString(cert.AuthorityKeyId)
		for _, id := range revoked {
			if strings.EqualFold(id, own) || strings.EqualFold(id, above) {
				return proxy.ReasonRevoked
			}
		}
		block, rest = pem.Decode(rest)
	}
	return ""
}
