package files

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

const (
	// SPIFFELayout is the name by which users choose the credential folder of the standard "SPIFFE Filesystem
	// Delivery". The section numbers in this file are that standard's.
	SPIFFELayout = "spiffe"
	// CredentialBundle is the file with the key and the chain (section 2.1).
	CredentialBundle = "credential-bundle.private-key.x509.pem"

	trustBundleSuffix = ".spiffe-trust-bundle.x509.pem" // follows the trust domain (section 2.2)
)

// CredentialFolder returns the files that Sync needs to make the directory a credential folder. mode is that of the
// credential bundle, which comes last, so that a program that waits for it also finds the trust bundles.
//
// A trust bundle that is in the directory but not in bundles becomes empty (section 2.3). Its name is read from the
// disk, so a federation that has ended while this process was stopped counts too. The agent also leaves out a bundle
// whose roots have all expired, as in a long outage of the partner. That is no decision, so such a file is removed.
// The same happens to every missing bundle unless isComplete says that only a decision or its expiry can be the cause.
func (d *Directory) CredentialFolder(svid *identity.X509SVID, bundles map[spiffeid.TrustDomain]*identity.Bundle,
	mode fs.FileMode, isComplete bool) ([]File, error) {
	td := svid.ID.TrustDomain()
	own := bundles[td]
	if own == nil || len(own.X509) == 0 { // an incomplete answer is no decision, so it must empty nothing
		return nil, fmt.Errorf("the agent has sent no trust bundle for %s", td)
	}
	if !IsName(td.Name() + trustBundleSuffix) {
		return nil, fmt.Errorf("%w: the trust domain %s is too long for a file name, or begins with two dots. Use "+
			"another layout than %s", identity.ErrInvalid, td, SPIFFELayout)
	}

	published, err := d.published("*" + trustBundleSuffix)
	if err != nil {
		return nil, err
	}
	roots := map[string][][]byte{}
	for td, b := range bundles {
		// A federated trust domain that cannot have a file stays untrusted. An error would stop the renewals.
		if name := td.Name() + trustBundleSuffix; IsName(name) && len(b.X509) > 0 {
			roots[name] = b.X509
		}
	}

	for _, name := range published {
		if roots[name] != nil {
			continue
		}
		if isComplete && d.IsUnexpired(name) {
			roots[name] = nil
		} else if err := d.Withdraw(name); err != nil {
			return nil, fmt.Errorf("removing the trust bundle %s: %w", name, err)
		}
	}

	var list []File
	for _, name := range slices.Sorted(maps.Keys(roots)) {
		list = append(list, File{Name: name, Data: certfile.PEM(roots[name]), Mode: 0o644})
	}
	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: svid.Key})
	defer clear(key)
	chain := certfile.PEM(belowAnchor(svid.Chain, own.X509))
	return append(list, File{Name: CredentialBundle, Data: slices.Concat(key, chain), Mode: mode}), nil
}

// belowAnchor ends a chain before its first trust anchor, which may be an intermediate certificate (section 2.1).
func belowAnchor(chain, anchors [][]byte) [][]byte {
	for i := 1; i < len(chain); i++ {
		if slices.ContainsFunc(anchors, func(anchor []byte) bool { return bytes.Equal(anchor, chain[i]) }) {
			return chain[:i]
		}
	}
	return chain
}

// Redact empties every file, also if an earlier process has written it, and deletes the older generations (section
// 2.3). It creates no file, and reports a change as Sync does. Call it only for a decision, and never for an outage.
//
// The trust bundles are emptied too. A workload without an identity gets no updates, so it would otherwise go on
// trusting a root that is revoked later.
func (d *Directory) Redact() (changed bool, err error) {
	names, err := d.published("*")
	if err != nil || len(names) == 0 {
		return false, err
	}

	var empty []File
	for _, name := range names {
		empty = append(empty, File{Name: name, Mode: 0o644}) // every reader may learn that it is empty
	}
	if changed, err = d.Sync(empty); err != nil { // a full disk must not keep the key there
		withdrawErr := d.Withdraw(names...)
		return withdrawErr == nil, errors.Join(err, withdrawErr)
	}
	return changed, d.Prune()
}

// IsUnexpired reports whether a file of a credential folder has a valid leaf or a valid root, or is empty already. It
// returns false if the file cannot be read.
func (d *Directory) IsUnexpired(name string) bool {
	var data []byte
	defer func() { clear(data) }()
	_ = d.ifPresent(func(root *os.Root) error { // data stays nil
		in, err := root.OpenFile(name, os.O_RDONLY|syscall.O_NONBLOCK|syscall.O_NOCTTY, 0)
		if err != nil {
			return err
		}
		defer in.Close()
		data, err = io.ReadAll(io.LimitReader(in, maxEdited))
		return err
	})

	certs, _ := certfile.Parse(data)
	if len(certs) == 0 {
		return data != nil && len(data) == 0
	}
	if name == CredentialBundle {
		certs = certs[:1]
	}
	return slices.ContainsFunc(certs, func(c *x509.Certificate) bool { return time.Now().Before(c.NotAfter) })
}

// published returns the sorted names that match pattern and link through ..data, as only a Directory's files do.
func (d *Directory) published(pattern string) (names []string, err error) {
	err = d.ifPresent(func(root *os.Root) error {
		entries, err := fs.ReadDir(root.FS(), ".")
		for _, e := range entries {
			matches, _ := filepath.Match(pattern, e.Name())
			if target, _ := root.Readlink(e.Name()); matches && target == filepath.Join(DataLink, e.Name()) {
				names = append(names, e.Name())
			}
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("listing the files in %s: %w", d.Path, err)
	}
	return names, nil
}
