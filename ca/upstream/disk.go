package upstream

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"io"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/fsnotify/fsnotify"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/internal/times"
)

// settleTime is how long the files must be quiet before they are read, because several files are replaced one by one.
const settleTime = 200 * time.Millisecond

// DiskConfig names the files of a certificate authority.
type DiskConfig struct {
	CertFile  string // PEM: the signing certificate first, then its chain
	KeyFile   string // PEM, which nobody else may read; or the URI of a key in a KMS or HSM
	RootsFile string // PEM; may be empty if CertFile ends with a self-signed root
	// OpenKey opens the key at a URI. Of several versions it picks the one whose public key equals public; nil: files
	// only. A signer that is an io.Closer is closed after use.
	OpenKey func(ctx context.Context, uri string, public crypto.PublicKey) (crypto.Signer, error)
	Now     func() time.Time // nil: time.Now
	// NameConstraint constrains the signed authority to the URIs of its trust domain.
	NameConstraint bool
}

// Disk is a certificate authority in files. They are read at each use, so their current content always signs.
type Disk struct{ cfg DiskConfig }

// NewDisk reads no files. Missing or invalid files are reported on use, and an authority that was signed earlier stays
// valid.
func NewDisk(cfg DiskConfig) (*Disk, error) {
	if cfg.CertFile == "" || cfg.KeyFile == "" {
		return nil, fmt.Errorf("%w: ca.upstream.disk needs both cert_file and key_file", identity.ErrInvalid)
	}
	if isURI(cfg.KeyFile) && cfg.OpenKey == nil {
		return nil, fmt.Errorf("%w: the upstream CA's key %s is a URI, but this build supports only key files",
			identity.ErrInvalid, cfg.KeyFile)
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	return &Disk{cfg: cfg}, nil
}

func isURI(key string) bool { return !filepath.IsAbs(key) && strings.Contains(key, ":") }

// String names the certificate file.
func (d *Disk) String() string { return "disk:" + d.cfg.CertFile }

// diskCA is what the files held at one moment.
type diskCA struct {
	cert         *x509.Certificate
	chain, roots [][]byte // chain begins with cert, unless that is a root itself
}

// read reads the certificates. Like those of openKey, its errors name the setting, since status and /ready show them.
func (d *Disk) read() (*diskCA, error) {
	c, err := d.readFiles()
	if err != nil {
		return nil, fmt.Errorf("reading the files of ca.upstream.disk: %w", err)
	}
	return c, nil
}

func (d *Disk) readFiles() (*diskCA, error) {
	raw, err := readFile(d.cfg.CertFile, false)
	if err != nil {
		return nil, err
	}
	certs, err := parsePEM(d.cfg.CertFile, raw)
	if err != nil {
		return nil, err
	}
	out := &diskCA{cert: certs[0]}
	if !out.cert.IsCA {
		return nil, fmt.Errorf(
			"%w: the first certificate of %s (%s) is not a CA certificate. Put the signing CA's certificate first",
			identity.ErrInvalid, d.cfg.CertFile, out.cert.Subject)
	}
	if out.cert.PublicKey == nil {
		return nil, fmt.Errorf("%w: the first certificate of %s (%s) has a key of an unsupported type, such as "+
			"RSA-PSS. Use plain RSA, ECDSA or Ed25519", identity.ErrInvalid, d.cfg.CertFile, out.cert.Subject)
	}
	out.chain, out.roots = split(certs)
	if d.cfg.RootsFile != "" {
		if raw, err = readFile(d.cfg.RootsFile, false); err != nil {
			return nil, err
		}
		// Single roots may be unreadable, because they are only left out of the bundle.
		if out.roots, err = decodePEM(d.cfg.RootsFile, raw); err != nil {
			return nil, err
		}
		if usable, leftOut := ca.UsableRoots(out.roots, true); len(usable) == 0 {
			return nil, fmt.Errorf("%s has no usable root: %w", d.cfg.RootsFile, leftOut)
		}
	}
	if len(out.roots) == 0 {
		return nil, fmt.Errorf("%w: %s does not end with a self-signed root. Append the root, or set roots_file",
			identity.ErrInvalid, d.cfg.CertFile)
	}
	return out, nil
}

func (d *Disk) signer(ctx context.Context, public crypto.PublicKey) (crypto.Signer, error) {
	if isURI(d.cfg.KeyFile) {
		return d.cfg.OpenKey(ctx, d.cfg.KeyFile, public)
	}
	raw, err := readFile(d.cfg.KeyFile, true)
	if err != nil {
		return nil, err
	}
	defer clear(raw)
	key, err := certfile.PrivateKey(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %v", identity.ErrInvalid, d.cfg.KeyFile, err)
	}
	return key, nil
}

// openKey opens the key and compares it with the certificate.
func (d *Disk) openKey(ctx context.Context, c *diskCA) (crypto.Signer, error) {
	key, err := d.signer(ctx, c.cert.PublicKey)
	if err != nil {
		return nil, fmt.Errorf("opening ca.upstream.disk.key_file: %w", err)
	}
	if pub, ok := key.Public().(interface{ Equal(crypto.PublicKey) bool }); !ok || !pub.Equal(c.cert.PublicKey) {
		closeSigner(key)
		return nil, fmt.Errorf(
			"%w: ca.upstream.disk: the key at %s does not match the certificate in %s. If you replaced one of them, "+
				"replace the other too",
			identity.ErrInvalid, d.cfg.KeyFile, d.cfg.CertFile)
	}
	return key, nil
}

func closeSigner(s crypto.Signer) {
	if c, ok := s.(io.Closer); ok {
		_ = c.Close() // closing cannot lose data
	}
}

// Sign signs the request. The certificate expires no later than its signer.
func (d *Disk) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	c, err := d.read()
	if err != nil {
		return nil, nil, nil, err
	}
	if d.cfg.Now().After(c.cert.NotAfter) {
		return nil, nil, nil, d.checkDates(c)
	}
	length := pathLength
	if n := c.cert.MaxPathLen; n > 0 || c.cert.MaxPathLenZero {
		if n < 2 {
			return nil, nil, nil, fmt.Errorf("%w: the certificate in %s has a path length of %d, but needs at least "+
				"2, for this cluster's CA and the members' issuing CAs. step's defaults are too short, so use "+
				"templates with \"maxPathLen\": 3 for a new root and 2 for this certificate "+
				"(docs/operate/upstream-ca.md#step-ca)",
				identity.ErrInvalid, d.cfg.CertFile, n)
		}
		length = min(n-1, pathLength)
	}
	if len(req.URIs) != 1 {
		return nil, nil, nil, fmt.Errorf("%w: the CSR has %d URIs, but must have exactly one, the trust domain's "+
			"SPIFFE ID",
			identity.ErrInvalid, len(req.URIs))
	}
	key, err := d.openKey(ctx, c)
	if err != nil {
		return nil, nil, nil, err
	}
	defer closeSigner(key)
	now := d.cfg.Now()
	end := now.Add(ttl)
	end = times.Earlier(end, c.cert.NotAfter)
	begin := now.Add(-10 * time.Second) // for clocks that are behind
	begin = times.Later(begin, c.cert.NotBefore)
	serial := make([]byte, 16)
	rand.Read(serial)
	serial[0] |= 0x40 // keep the serial at full length
	serial[0] &= 0x7f
	tmpl := &x509.Certificate{
		SerialNumber: new(big.Int).SetBytes(serial), RawSubject: req.RawSubject, URIs: req.URIs,
		NotBefore: begin.UTC().Truncate(time.Second), NotAfter: end.UTC().Truncate(time.Second),
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true, MaxPathLen: length,
	}
	if d.cfg.NameConstraint {
		// the flag covers all name constraints
		tmpl.PermittedURIDomains, tmpl.PermittedDNSDomainsCritical = []string{req.URIs[0].Host}, true
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, c.cert, req.PublicKey, key)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("signing with the key at %s: %w", d.cfg.KeyFile, err)
	}
	return der, c.chain, c.roots, nil
}

// rootsNow returns the roots. It checks the files as Sign does, so that a fault shows before a signature is needed.
func (d *Disk) rootsNow(ctx context.Context) ([][]byte, error) {
	c, err := d.read()
	if err != nil {
		return nil, err
	}
	key, err := d.openKey(ctx, c)
	if err != nil {
		return nil, err
	}
	closeSigner(key)
	if err := d.checkDates(c); err != nil {
		return nil, err
	}
	return c.roots, nil
}

func (d *Disk) checkDates(c *diskCA) error {
	if err := certfile.CheckDates(c.cert, d.cfg.Now()); err != nil {
		return fmt.Errorf("%w: ca.upstream.disk.cert_file %s: %v", identity.ErrUnavailable, d.cfg.CertFile, err)
	}
	return nil
}

// Follow reports the roots, now and whenever the files change. It watches the folders, because a watch on a file is
// lost when the file is replaced or Kubernetes swaps the folder's symlink.
func (d *Disk) Follow(ctx context.Context, _ <-chan identity.Below, report func(*identity.Above, error)) error {
	watcher, err := fsnotify.NewWatcher()
	if err != nil {
		return fmt.Errorf("watching the upstream's files: %w", err)
	}
	defer watcher.Close()
	seen := map[string]bool{}
	for _, f := range []string{d.cfg.CertFile, d.cfg.KeyFile, d.cfg.RootsFile} {
		dir := filepath.Dir(f)
		if f == "" || isURI(f) || seen[dir] {
			continue
		}
		seen[dir] = true
		if err := watcher.Add(dir); err != nil {
			return fmt.Errorf("watching the upstream CA's directory %s: %w", dir, err)
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	wake := retry.NewSignal()
	done := make(chan error, 1)
	go func() {
		err := watchFiles(ctx, watcher, wake)
		cancel()
		done <- err
	}()
	poll(ctx, wake, d.rootsNow, func(a *identity.Above, err error) {
		if a != nil {
			a.Unconstrained = !d.cfg.NameConstraint
		}
		report(a, err)
	})
	cancel()
	return <-done
}

func watchFiles(ctx context.Context, watcher *fsnotify.Watcher, wake retry.Signal) error {
	quiet := time.NewTimer(0)
	<-quiet.C
	defer quiet.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case _, ok := <-watcher.Events:
			if !ok {
				return fmt.Errorf("this member stopped watching the upstream CA's files (ca.upstream.disk) for " +
					"changes. The watch restarts automatically")
			}
			quiet.Reset(settleTime)
		case err := <-watcher.Errors:
			return fmt.Errorf("watching the upstream's files: %w", err)
		case <-quiet.C:
			wake.Notify()
		}
	}
}

// readFile reads a small regular file; links are followed, since that is how Kubernetes mounts secrets. A secret file
// may be readable by its group, but must give no other access to anyone except its owner.
func readFile(path string, secret bool) ([]byte, error) {
	st, err := os.Stat(path)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
	}
	if !st.Mode().IsRegular() {
		return nil, fmt.Errorf("%w: %s is not a regular file", identity.ErrInvalid, path)
	}
	if secret && st.Mode().Perm()&0o027 != 0 {
		err := fmt.Errorf("%w: %s can be read or changed by other users (mode %04o). To fix that, run: `chmod "+
			"0600 %s`", identity.ErrInvalid, path, st.Mode().Perm(), shellword.Quote(path))
		return nil, &durable.ModeError{Path: path, Err: err}
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
	}
	defer f.Close()
	raw, err := io.ReadAll(io.LimitReader(f, maxPEM+1))
	if err != nil {
		return nil, fmt.Errorf("%w: reading %s: %v", identity.ErrUnavailable, path, err)
	}
	return raw, nil
}
