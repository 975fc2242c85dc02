package simulation

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"time"

	"countersign.io/countersign/ca/upstream"
	"countersign.io/countersign/identity"
)

// companyCA is the PKI above home. It signs with the real upstream for files.
type companyCA struct {
	*upstream.Disk
	w            *world
	root, signer *tls.Certificate // the same, unless there is an intermediate
	file         string           // has the certificates, and file+".key" has the signer's key
	// Members read these out of turn.
	renewals atomic.Int64
	written  atomic.Pointer[companyFiles]
}

// companyFiles is one version of the files.
type companyFiles struct {
	root     []byte
	replaced chan struct{}
}

func (w *world) newCompanyCA() *companyCA {
	c := &companyCA{w: w, file: filepath.Join(w.dir, "company")}
	if w.plan.Years == nil {
		c.root = w.newCertificate("company", nil)
		c.signer = c.root
	} else { // both certificates expire in the second year
		c.root = w.sign(newCATemplate("company", epoch.Add(-9*year), epoch.Add(17*month)), w.newKey(), nil)
		c.newIntermediate(17 * month)
	}
	c.writeFiles()
	var err error
	c.Disk, err = upstream.NewDisk(upstream.DiskConfig{CertFile: c.file, KeyFile: c.file + ".key"})
	w.must(err)
	return c
}

func (c *companyCA) newIntermediate(life time.Duration) {
	template := newCATemplate("company's intermediate", time.Now().Add(-time.Hour), time.Now().Add(life))
	c.signer = c.w.sign(template, c.w.newKey(), c.root)
}

func (c *companyCA) writeFiles() {
	key, err := x509.MarshalPKCS8PrivateKey(c.signer.PrivateKey)
	c.w.must(err)
	chain := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.signer.Leaf.Raw})
	if c.signer != c.root {
		chain = append(chain, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.root.Leaf.Raw})...)
	}
	c.w.freeze() // so that no member reads one file without the other
	c.w.writeFile(c.file, chain)
	c.w.writeFile(c.file+".key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))
	if before := c.written.Swap(&companyFiles{c.root.Leaf.Raw, make(chan struct{})}); before != nil {
		close(before.replaced)
	}
}

// String changes with each renewal. See cluster.renew.
func (c *companyCA) String() string { return fmt.Sprint(c.Disk, "-", c.renewals.Load()) }

// Follow reports the root whenever the files change. The real one waits for the kernel's file events, which would stall
// virtual time.
func (c *companyCA) Follow(ctx context.Context, _ <-chan identity.Below, tell func(*identity.Above, error)) error {
	for {
		files := c.written.Load()
		tell(&identity.Above{
			Foreign: identity.Foreign{Source: identity.SourceUpstream, X509: [][]byte{files.root}}, Unconstrained: true,
		}, nil)
		select {
		case <-files.replaced:
		case <-ctx.Done():
			return nil
		}
	}
}
