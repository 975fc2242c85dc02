// Package localsocket finds the socket of a member or an agent on this machine, and explains why it does not answer.
package localsocket

import (
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"countersign.io/countersign/identity"
)

// CheckEndpoint accepts the forms in section 4 of the SPIFFE Workload Endpoint standard: unix:///absolute/path or
// tcp://IP:port, with nothing else in the URI.
func CheckEndpoint(s string) error {
	u, err := url.Parse(s)
	bad := func(why string) error {
		return fmt.Errorf("%w: endpoint %q: %s. Use unix:///absolute/path or tcp://IP:port",
			identity.ErrInvalid, s, why)
	}
	if err != nil {
		return bad("not a URI")
	}
	if u.User != nil || u.RawQuery != "" || u.ForceQuery || u.Fragment != "" || strings.Contains(s, "#") ||
		u.Opaque != "" {
		return bad("the URI has an unsupported part, such as user information, a query or a fragment")
	}
	switch u.Scheme {
	case "unix":
		if u.Host != "" {
			return bad("a unix endpoint must not have a host")
		}
		if !filepath.IsAbs(u.Path) || u.Path == "/" {
			return bad("the path is not absolute")
		}
		if strings.ContainsRune(u.Path, 0) {
			return bad("the path contains a zero byte")
		}
	case "tcp":
		host, port, err := net.SplitHostPort(u.Host)
		if n, badPort := strconv.ParseUint(port, 10, 16); err != nil || badPort != nil || n == 0 {
			return bad("the port is missing or invalid")
		}
		if net.ParseIP(host) == nil {
			return bad("the host is not an IP address")
		}
		if u.Path != "" {
			return bad("a tcp endpoint must not have a path")
		}
	default:
		return bad("unknown scheme")
	}
	return nil
}

// DevDir returns the default folder of countersign dev.
func DevDir() (string, error) {
	home, err := os.UserHomeDir()
	if err != nil {
		return "", fmt.Errorf("finding the home directory: %w", err)
	}
	return filepath.Join(home, ".countersign", "dev"), nil
}
