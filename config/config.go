// Package config is the one versioned file that each binary reads. It accepts any spelling that has only one meaning.
// An unknown field, a second document or a version from the future is an error, and each fault gets one message with
// its line. Only cmd and member import it; the other packages take values.
package config

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

// Version is the file format that this release writes and reads.
const Version = 1

// maxFile bounds what is read: a configuration is a page, not a megabyte.
const maxFile = 1 << 20

// Log sets the log on standard error.
type Log struct {
	Level  string `yaml:"level"`  // debug, info, warn or error
	Format string `yaml:"format"` // text or json, on standard error
}

// The defaults that more than one command needs.
const (
	DefaultPort        = "8443"
	DefaultServerFile  = "/etc/countersign/server.yaml"
	DefaultAdminSocket = "/run/countersign-member/admin.sock"
	// DefaultAgentSocket is in a directory that containers mount, so nothing private may be kept there.
	DefaultAgentSocket = "/run/countersign/agent.sock"
	// SharedAgentSocket is the agent's socket in a folder of its own, for pods to mount.
	SharedAgentSocket = "/run/countersign/shared/agent.sock"
	DefaultDataDir    = "/var/lib/countersign"
	DefaultStateDir   = "/run/countersign-agent/state"
	// DefaultAgentDataDir holds what an agent keeps over a reboot.
	DefaultAgentDataDir = "/var/lib/countersign-agent"
	DefaultTokenPath    = "/var/run/secrets/countersign.io/token"
	DefaultKubeletDir   = "/var/lib/kubelet"
	DefaultCSIDir       = "/run/countersign-agent/csi"
	DefaultAudience     = "countersign"
)

// LoadServer reads, completes and checks a member's file, together with the shared file that it names.
func LoadServer(path string) (*Server, error) {
	data, err := read(path)
	if err != nil {
		return nil, err
	}
	dir, err := filepath.Abs(filepath.Dir(path))
	if err != nil {
		return nil, fmt.Errorf("reading the configuration: %w", err)
	}

	c, err := ParseServer(path, data)
	c.dir = dir
	return c, err
}

// LoadAgent reads, completes and checks an agent's file.
func LoadAgent(path string) (*Agent, error) {
	data, err := read(path)
	if err != nil {
		return nil, err
	}
	return ParseAgent(path, data)
}

func read(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("reading the configuration: %w", err)
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxFile+1))
	if err != nil {
		return nil, fmt.Errorf("reading the configuration: %w", err)
	}
	if len(data) > maxFile {
		return nil, fmt.Errorf("%w: %s is larger than %d bytes", identity.ErrInvalid, path, maxFile)
	}
	return data, nil
}

// ParseServer parses a member's file, and reads its shared_file from the disk; name is for messages.
func ParseServer(name string, data []byte) (*Server, error) {
	var c Server
	d := decode(data, &c)
	d.blameFile(c.Version, reflect.TypeFor[Agent](), "an agent. This file looks like a configuration for "+
		"\"countersign-agent run\"")
	d.mergeShared(&c)
	c.complete()
	return &c, d.report(name, c.check())
}

// ParseAgent parses an agent's file.
func ParseAgent(name string, data []byte) (*Agent, error) {
	var c Agent
	d := decode(data, &c)
	d.blameFile(c.Version, reflect.TypeFor[Server](), "a member. This file looks like a configuration for "+
		"\"countersign server run\"")
	c.complete()
	return &c, d.report(name, c.check())
}

func (l *Log) complete() { def(&l.Level, "info"); def(&l.Format, "text") }

func def(s *string, v string) {
	if *s == "" {
		*s = v
	}
}

func defDuration(d *time.Duration, v time.Duration) {
	if *d == 0 {
		*d = v
	}
}

func (f *faults) version(v int) {
	switch {
	case v == 0:
		f.add("version is missing. Add the line \"version: %d\"", Version)
	case v > Version:
		f.add("version %d is newer than this release supports (%d). Upgrade Countersign, or use the older "+
			"configuration format", v, Version)
	case v < 0:
		f.add("version %d is invalid. Use \"version: %d\"", v, Version)
	}
}

func (f *faults) trustDomain(s string, required bool) {
	if s == "" {
		if required {
			f.add("trust_domain is missing. Set it to a name such as example.org")
		}
		return
	}
	if td, err := spiffeid.TrustDomainFromString(s); err != nil {
		f.value("trust_domain %q: expected a name of letters, digits, dots, dashes and underscores, such as "+
			"example.org", s)
	} else if td.Name() != s {
		f.value("trust_domain %q: use only the name, %q", s, td.Name())
	}
}

func (f *faults) absolute(field, path string) {
	switch {
	case strings.HasPrefix(path, "/"): // a Linux path, on whichever system the file is checked
	case path == "":
		f.add("%s is missing. Set it to an absolute path", field)
	case path[0] == '~' || path[0] == '$':
		f.value("%s %q: expected an absolute path (~ and variables are not expanded in this file)", field, path)
	default:
		f.value("%s %q: expected an absolute path, which begins with /", field, path)
	}
}

func (f *faults) address(field, addr string) {
	if addr == "" {
		f.add("%s is missing. Set it to an address of the form host:port", field)
		return
	}
	if err := typed.Address(addr, usualPort(field)); err != nil {
		f.value("%s %q: %v", field, identity.RedactURL(addr), err)
		return
	}
	host, port, _ := net.SplitHostPort(addr)
	if n, err := net.LookupPort("tcp", port); err != nil || n < 0 {
		f.value("%s %q: invalid port %q, expected a number up to 65535", field, addr, port)
	} else if host == "" && field != "listen" {
		f.value("%s %q has no host. Use host:port, such as 127.0.0.1:%s", field, addr, port)
	}
}

// usualPort returns the port that a message suggests for an address.
func usualPort(field string) string {
	switch field {
	case "health":
		return "8080"
	case "public.listen":
		return "443"
	case "public.tls.acme.http_listen":
		return "80"
	case "vault_api.listen":
		return "8200"
	case "acme_server.listen":
		return "9443"
	case "audit.syslog.address":
		return "6514"
	case "kubernetes.mesh.listen":
		return "10250"
	}
	return DefaultPort
}

func (f *faults) ttl(field string, v, min, max time.Duration) {
	if v < min || v > max {
		f.value("%s is %s, but must be from %s to %s", field, typed.Format(v), typed.Format(min), typed.Format(max))
	}
}

func (f *faults) log(l Log) {
	switch l.Level {
	case "debug", "info", "warn", "error":
	default:
		f.value("log.level %q: expected debug, info, warn or error", l.Level)
	}
	if l.Format != "text" && l.Format != "json" {
		f.value("log.format %q: expected text or json", l.Format)
	}
}
