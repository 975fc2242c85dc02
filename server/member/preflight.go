package member

import (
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
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/server/cluster/backup/bucket"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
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
	ctx = dryrun.Begin(ctx)
	faults = validate(ctx, c)

	// A start learns the following by trying. This process may lack the service's sandbox, and must not use its PIN.
	note("data_dir", writable(c.DataDir))
	note("admin_socket", writable(filepath.Dir(c.AdminSocket)))
	if f := c.Audit.File; f != nil && !f.Off && filepath.Dir(f.Dir) != c.DataDir {
		note("audit.file.dir", writable(f.Dir))
	}
	note("seal.key", preflightNewKey(c, writable))
	if strings.HasPrefix(c.Seal.Key, "pkcs11:") && hsm.Available() == nil {
		note("seal.key", preflightToken(c.Seal.Key))
	}
	for _, l := range listenSettings(c) {
		doubt(l.name, preflightAddress(l.address))
	}

	// The member uses the remaining settings only after it has started.
	if v := c.CA.Upstream.Vault; v != nil {
		doubt("ca.upstream.vault", sealkey.VaultConfig(&v.Vault).CheckCredentialFile())
	}
	if v := c.Seal.Vault; v != nil {
		doubt("seal.vault", sealkey.VaultConfig(v).CheckCredentialFile())
	}
	if file := c.Backup.CredentialsFile; file != "" && config.IsBucket(c.Backup.Dir) {
		_, err := bucket.FindKey(file, os.Getenv)
		doubt("backup.credentials_file", err)
	}
	if path := c.Kubernetes.Kubeconfig; filepath.IsAbs(path) {
		if _, err := kube.RESTConfig(path); !errors.Is(err, fs.ErrNotExist) { // an absent file has its own warning
			doubt("kubernetes.kubeconfig", err)
		}
	}
	if c.Backup.Key != "" && c.Backup.Key != c.Seal.Key {
		doubt("backup.key", preflightBackupKey(ctx, c))
	}
	if filepath.IsAbs(c.Backup.Dir) {
		doubt("backup.dir", writable(c.Backup.Dir))
	}
	if !hasData(c.DataDir) && c.JoinTokenFile == "" && c.Backup.Restore == "" {
		report := doubt // without a grant, the member may yet get its data by a mount or a restore
		if grant, _ := firststart.Read(c.DataDir); grant.Objection(time.Now()) == "" {
			report = note
		}
		report("a new CA", sealkey.CheckNewSchedule(c))
	}
	note("ca.key", preflightSigningKey(c.CA.Key))
	for _, uri := range c.CA.OldKeys {
		doubt("ca.old_keys", preflightKeyScheme(uri))
	}
	if strings.HasPrefix(c.CA.Key, "pkcs11:") {
		doubt("ca.key", preflightToken(c.CA.Key))
	}
	return faults, doubts
}

// CheckUpstreamFiles says why the member could not sign under the CA in ca.upstream.disk. That does not stop a start,
// so it is no fault of Preflight. It does not open a key in an HSM or a KMS.
func CheckUpstreamFiles(ctx context.Context, c *config.Server) (err error) {
	if c.CA.Upstream.Disk == nil {
		return nil
	}
	ctx = dryrun.Begin(ctx)
	m := newMember(c, slog.New(slog.DiscardHandler))
	if m.td, err = spiffeid.TrustDomainFromString(m.c.TrustDomain); err != nil {
		return fmt.Errorf("trust_domain: %w", err)
	}
	if _, err := m.upstream(ctx); err != nil {
		return fmt.Errorf("ca.upstream.disk: %w", err)
	}
	if _, err := m.tryUpstream(ctx); !errors.Is(err, dryrun.ErrStopped) {
		return err
	}
	return nil
}

// preflightBackupKey needs the context of a dry run, in which a Vault client never logs in and so needs no closing.
func preflightBackupKey(ctx context.Context, c *config.Server) error {
	o, _, err := sealkey.Options(c)
	if err != nil {
		return err
	}
	o.MustExist = true
	_, err = seal.OpenKEK(ctx, c.Backup.Key, o)
	if err == nil && strings.HasPrefix(c.Backup.Key, "pkcs11:") {
		return preflightToken(c.Backup.Key)
	}
	return err
}

// preflightKeyScheme refuses a URI whose scheme package kmskey does not know.
func preflightKeyScheme(uri string) error {
	if _, err := kmskey.SchemeOf(uri); err != nil && uri != "" {
		return fmt.Errorf("%w. The member cannot sign with this key", err)
	}
	return nil
}

// preflightSigningKey refuses the URI of a key with which this program can sign on no machine.
func preflightSigningKey(uri string) error {
	if strings.HasPrefix(uri, "pkcs11:") {
		return hsm.Available()
	}
	return preflightKeyScheme(uri)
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

// preflightNewKey says why the member could not create its key file, if that is missing.
func preflightNewKey(c *config.Server, writable func(dir string) error) error {
	u, _ := url.Parse(c.Seal.Key) // validate reports a malformed URI
	if u == nil || u.Scheme != "file" || sealkey.InFolder(c.Seal.Key, c.DataDir) {
		return nil
	}
	if _, err := os.Lstat(u.Path); !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := writable(filepath.Dir(u.Path)); err != nil {
		return fmt.Errorf("the member cannot create the key file %s (%w). To create it yourself, see "+
			"docs/operate/sealing.md",
			u.Path, err)
	}
	return nil
}

type listenSetting struct{ name, address string }

// listenSettings returns the addresses that must be this machine's. That of a closed port is empty.
func listenSettings(c *config.Server) []listenSetting {
	return []listenSetting{
		{"listen", c.Listen},
		{"health", c.Health},
		{"public.listen", c.Public.Listen},
		{"public.spiffe_listen", c.Public.SPIFFEListen},
		{"vault_api.listen", c.VaultAPI.Listen},
		{"acme_server.listen", c.ACMEServer.Listen},
	}
}

// preflightAddress returns an error if a listener's host is an IP address that this machine does not have.
func preflightAddress(address string) error {
	host, _, _ := net.SplitHostPort(address)
	ip := net.ParseIP(host)
	if ip == nil || ip.IsUnspecified() || ip.IsLoopback() {
		return nil
	}
	own, _ := net.InterfaceAddrs() // a sandbox may hide them
	if len(own) == 0 || slices.ContainsFunc(own, func(a net.Addr) bool {
		prefix, ok := a.(*net.IPNet)
		return ok && prefix.IP.Equal(ip)
	}) {
		return nil
	}
	return fmt.Errorf("no network interface has the address %s. Use one of this machine's addresses", host)
}
