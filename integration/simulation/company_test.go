package simulation

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"path/filepath"
	"sync/atomic"

	"countersign.io/countersign/ca/upstream"
	"countersign.io/countersign/identity"
)

// companyCA is the root above home. It signs with the real upstream for files.
type companyCA struct {
	*upstream.Disk
	root     []byte
	file     string       // has the certificate, and file+".key" has the key
	renewals atomic.Int64 // members read it out of turn
}

func (w *world) newCompanyCA() *companyCA {
	root := w.newCertificate("company", nil)
	key, err := x509.MarshalPKCS8PrivateKey(root.PrivateKey)
	w.must(err)
	c := &companyCA{root: root.Leaf.Raw, file: filepath.Join(w.dir, "company")}
	c.Disk, err = upstream.NewDisk(upstream.DiskConfig{
		CertFile: w.writeFile(c.file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.root})),
		KeyFile:  w.writeFile(c.file+".key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})),
	})
	w.must(err)
	return c
}

// String changes with each renewal. See cluster.renew.
func (c *companyCA) String() string { return fmt.Sprint(c.Disk, "-", c.renewals.Load()) }

// Follow reports the root once. The real one waits for the kernel's file events, which would stall virtual time.
func (c *companyCA) Follow(ctx context.Context, _ <-chan identity.Below, tell func(*identity.Above, error)) error {
	tell(&identity.Above{
		Foreign: identity.Foreign{Source: identity.SourceUpstream, X509: [][]byte{c.root}}, Unconstrained: true,
	}, nil)
	<-ctx.Done()
	return nil
}
