package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/member/datadir"
	"countersign.io/countersign/member/sealkey"
	"countersign.io/countersign/seal"
)

// Preflight runs those steps of a start that change nothing, and returns their faults. It binds no port, takes no lock
// and connects to nothing, so the member may be running. writable says why the member cannot write in a folder.
// A start may survive the doubts.
func Preflight(ctx context.Context, c *config.Server, writable func(dir string) error) (faults, doubts []error) {
	doubt := func(setting string, err error) {
		if err != nil {
			doubts = append(doubts, fmt.Errorf("%s: %w", setting, err))
		}
	}
	note := func(setting string, err error) {
		if err != nil {
			faults = append(faults, fmt.Errorf("%s: %w", setting, err))
		}
	}
	m := newMember(c, slog.New(slog.DiscardHandler))
	m.bind = new(plannedPorts).bind
	_, verifiersErr := nodeVerifiers(c)
	_, _, federationErr := m.federation()
	faults = append(faults, verifiersErr, federationErr, m.listenTCP(), m.listenPublic())
	if c.Audit.Syslog != nil {
		_, err := newSyslogSink(c.Audit.Syslog, c.Name)
		faults = append(faults, err)
	}
	if disk := c.CA.Upstream.Disk; disk != nil && filepath.IsAbs(disk.KeyFile) {
		doubts = append(doubts, m.preflightUpstream(ctx))
	}
	if path := c.Kubernetes.Kubeconfig; filepath.IsAbs(path) {
		if _, err := kube.RESTConfig(path); !errors.Is(err, fs.ErrNotExist) { // an absent file has its own warning
			doubt("kubernetes.kubeconfig", err)
		}
	}
	if strings.HasPrefix(c.Backup.Key, "file:") && c.Backup.Key != c.Seal.Key {
		_, err := seal.OpenKEK(ctx, c.Backup.Key, seal.Options{MustExist: true})
		doubt("backup.key", err)
	}
	if _, err := os.Lstat(c.DataDir); err == nil {
		note("data_dir", durable.PrivateDir(c.DataDir))
	}
	note("data_dir", writable(c.DataDir))
	note("admin_socket", writable(filepath.Dir(c.AdminSocket)))
	if f := c.Audit.File; f != nil && !f.Off && filepath.Dir(f.Dir) != c.DataDir {
		note("audit.file.dir", writable(f.Dir))
	}
	if filepath.IsAbs(c.Backup.Dir) {
		doubt("backup.dir", writable(c.Backup.Dir))
	}
	_, _, err := sealkey.Options(c) // its client has not logged in, so there is nothing to close
	faults = append(faults, err)
	if v := c.CA.Upstream.Vault; v != nil {
		_, err := vault.New(sealkey.VaultConfig(&v.Vault))
		note("ca.upstream.vault", err)
	}
	faults = append(faults, preflightJoin(ctx, c))
	note("seal.key", preflightKEK(ctx, c, writable))
	if strings.HasPrefix(c.CA.Key, "pkcs11:") {
		note("ca.key", hsm.Available())
		doubt("ca.key", preflightToken(c.CA.Key))
	}
	if c.Backup.Key != c.Seal.Key && strings.HasPrefix(c.Backup.Key, "pkcs11:") {
		doubt("backup.key", cmp.Or(hsm.Available(), preflightToken(c.Backup.Key)))
	}
	isNil := func(err error) bool { return err == nil }
	return slices.DeleteFunc(append(faults, m.close()), isNil), slices.DeleteFunc(doubts, isNil)
}

// preflightUpstream returns what a running member would first report of an upstream authority on disk.
func (m *member) preflightUpstream(ctx context.Context) error {
	above, err := m.upstream(ctx)
	if err != nil {
		return fmt.Errorf("ca.upstream.disk: %w", err)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var first error
	reported := false
	err = above.Follow(ctx, nil, func(_ *identity.Above, err error) {
		if !reported {
			first, reported = err, true
		}
		cancel()
	})
	if !reported {
		return fmt.Errorf("ca.upstream.disk: %w", err)
	}
	return first
}

// preflightJoin reads the join token of a member that still needs it. It leaves a pipe alone, which has it only once.
func preflightJoin(ctx context.Context, c *config.Server) error {
	_, notJoined := os.Stat(filepath.Join(c.DataDir, "member.json"))
	if c.JoinTokenFile == "" || durable.IsStdin(c.JoinTokenFile) || !errors.Is(notJoined, fs.ErrNotExist) {
		return nil
	}
	if info, err := os.Stat(c.JoinTokenFile); err == nil && !info.Mode().IsRegular() {
		return nil
	}
	_, err := readJoinToken(ctx, c)
	return err
}

// preflightToken finds the module of a PKCS#11 URI, and reads its PIN as a login would.
func preflightToken(uri string) error {
	u, err := hsm.ParseURI(uri)
	if err == nil && filepath.IsAbs(u.Module) {
		_, err = os.Stat(u.Module)
	}
	if err != nil || u.PINSource == "" {
		return err
	}
	pin, err := u.ReadPIN()
	clear(pin)
	return err
}

// preflightKEK opens a key in a file. It does not log in to an HSM, which counts wrong PINs.
func preflightKEK(ctx context.Context, c *config.Server, writable func(dir string) error) error {
	if strings.HasPrefix(c.Seal.Key, "pkcs11:") {
		return cmp.Or(hsm.Available(), preflightToken(c.Seal.Key))
	}
	if !strings.HasPrefix(c.Seal.Key, "file:") {
		return nil
	}
	d, err := datadir.At(c)
	if err != nil {
		return err
	}
	kek, err := seal.OpenKEK(ctx, c.Seal.Key, seal.Options{MustExist: true})
	_, keyringErr := os.Stat(d.File("keyring"))
	if keyringErr == nil && len(c.Seal.OldKeys) == 0 { // only this key can open the member's data
		if err != nil {
			return err
		}
		if _, _, err = seal.LoadKeyring(ctx, d.File("keyring"), kek, d.TrustDomain); err != nil {
			return &fs.PathError{Op: "open", Path: c.DataDir, Err: err} // another machine has other data there
		}
		return nil
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	u, err := url.Parse(c.Seal.Key)
	if err != nil || sealkey.InFolder(c.Seal.Key, c.DataDir) {
		return err
	}
	if _, err = os.Stat(filepath.Dir(u.Path)); err == nil {
		err = writable(filepath.Dir(u.Path))
	}
	if err != nil {
		return fmt.Errorf("the member cannot create the key file %s (%w). To create it yourself, see docs/SEALING.md",
			u.Path, err)
	}
	return nil
}

// plannedPorts stands in for the network. It refuses a port that the configuration uses twice.
type plannedPorts struct{ taken []string }

func (p *plannedPorts) bind(_, address string) (net.Listener, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	if host == "localhost" {
		host = "127.0.0.1"
	}
	wildcard := func(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }
	for _, other := range p.taken {
		otherHost, otherPort, _ := net.SplitHostPort(other)
		if port != "0" && port == otherPort && (host == otherHost || wildcard(host) || wildcard(otherHost)) {
			return nil, fmt.Errorf("%w by another setting of this file", syscall.EADDRINUSE)
		}
	}
	p.taken = append(p.taken, net.JoinHostPort(host, port))
	return unboundPort{}, nil
}

type unboundPort struct{}

func (unboundPort) Accept() (net.Conn, error) { return nil, net.ErrClosed }
func (unboundPort) Close() error              { return nil }
func (unboundPort) Addr() net.Addr            { return &net.TCPAddr{} }
