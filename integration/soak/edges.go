package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	mathrand "math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"
)

// edges are the cluster's external services: an upstream authority, federation partners, and a collector of its audit
// records. All of them are in this process. They have the right time, whatever the members' clocks show, and their
// certificates end by it.
type edges struct {
	w    *world
	dir  string
	r    *mathrand.Rand // of the lives of certificates
	made int            // certificates, so that each has a name of its own
	// vouches for the servers of the web partner and of the collector, which read it for each connection
	company   atomic.Pointer[signer]
	upstream  *upstream // nil: the cluster has a root of its own
	partners  []*partner
	collector *collector
	concerns  []*concern // open and mended
	warnings  warnings
}

// newEdges makes all that must be there before the first member starts.
func newEdges(ctx context.Context, w *world, dir string, seed uint64) (e *edges, err error) {
	e = &edges{w: w, dir: dir, r: mathrand.New(mathrand.NewPCG(seed, edgeNumbers-1))}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("making the folder of what is around the cluster: %w", err)
	}
	if err := e.newCompany(ctx); err != nil {
		return nil, err
	}
	if seed%2 == 1 {
		if e.upstream, err = newUpstream(e); err != nil {
			return nil, err
		}
	}
	if e.collector, err = newCollector(e); err != nil {
		return nil, err
	}
	for _, profile := range []string{"https_spiffe", "https_web"} {
		p, err := newPartner(e, profile)
		if err != nil {
			return nil, err
		}
		e.partners = append(e.partners, p)
	}
	return e, nil
}

// settings configures a member to keep its audit records outside its data folder. They must outlive the data, because
// the collector must get all of them.
func (e *edges) settings(member string) string {
	yaml := fmt.Sprintf("federation: {refresh_hint: 1s, web_ca_file: %[1]s}\n"+
		"audit: {file: {dir: %[2]s}, syslog: {address: %[3]q, ca_file: %[1]s, cert_file: %[4]s, key_file: %[5]s}}\n",
		e.file("company.pem"), filepath.Join(member, "audit"), e.collector.address, e.file("client.pem"),
		e.file("client.key"))
	if e.upstream != nil {
		yaml += fmt.Sprintf("ca: {upstream: {disk: {cert_file: %s, key_file: %s, roots_file: %s}}}\n",
			e.file("chain.pem"), e.file("chain.key"), e.file("roots.pem"))
	}
	return yaml
}

// Close stops the servers.
func (e *edges) Close() {
	for _, p := range e.partners {
		p.leave()
	}
	e.collector.leave()
}

// newCompany creates the CA by which members verify the collector and the web partner. Members read it at startup, so
// those servers keep using the previous CA until then.
func (e *edges) newCompany(ctx context.Context) error {
	next, err := e.sign(nil, "company root", e.life(300, 600), nil)
	if err != nil {
		return err
	}
	if before := e.company.Load(); before != nil {
		if err := e.put("company.pem", certificates(before, next)); err != nil {
			return err
		}
		for _, m := range e.w.members() {
			if err := e.w.restart(ctx, m); err != nil {
				return err
			}
		}
	}
	e.company.Store(next)
	e.ends("the company's root", next, e.newCompany)
	return e.put("company.pem", certificates(next))
}

// signer is a certificate and its key.
type signer struct {
	*x509.Certificate
	key *ecdsa.PrivateKey
}

// sign makes a certificate that begins now, and does not outlive what signs it; by is nil for a root. Its name is
// unique. It is a CA certificate unless change alters that.
func (e *edges) sign(by *signer, name string, life time.Duration, change func(*x509.Certificate)) (*signer, error) {
	e.made++
	return certify(by, fmt.Sprintf("%s %d", name, e.made), e.w.now(), life, change)
}

func certify(by *signer, name string, now time.Time, life time.Duration,
	change func(*x509.Certificate)) (*signer, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("making the key of %s: %w", name, err)
	}
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120))
	if err != nil {
		return nil, fmt.Errorf("making the serial number of %s: %w", name, err)
	}
	t := &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-time.Hour),
		NotAfter: now.Add(life),
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true,
	}
	if change != nil {
		change(t)
	}
	if by == nil {
		by = &signer{t, key}
	} else if by.NotAfter.Before(t.NotAfter) {
		t.NotAfter = by.NotAfter
	}
	der, err := x509.CreateCertificate(rand.Reader, t, by.Certificate, key.Public(), by.key)
	if err != nil {
		return nil, fmt.Errorf("signing %s: %w", name, err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("signing %s: %w", name, err)
	}
	return &signer{cert, key}, nil
}

// leaf makes a server certificate for one connection.
func leaf(by *signer, now time.Time, change func(*x509.Certificate)) (*tls.Certificate, error) {
	s, err := certify(by, "a server", now, day, func(t *x509.Certificate) {
		t.KeyUsage, t.IsCA, t.ExtKeyUsage =
			x509.KeyUsageDigitalSignature, false, []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
		change(t)
	})
	if err != nil {
		return nil, err
	}
	return &tls.Certificate{Certificate: [][]byte{s.Raw}, PrivateKey: s.key}, nil
}

// web is the certificate of a server that is known by its address.
func (e *edges) web(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	return leaf(e.company.Load(), e.w.now(), func(t *x509.Certificate) {
		t.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)}
	})
}

// life returns a random lifetime in a range of days.
func (e *edges) life(from, to int) time.Duration {
	return time.Duration(from+e.r.IntN(to-from)) * day
}

func (e *edges) file(name string) string { return filepath.Join(e.dir, name) }

// put replaces a file atomically.
func (e *edges) put(name string, data []byte) error {
	next := e.file("." + name)
	if err := errors.Join(os.WriteFile(next, data, 0o600), os.Rename(next, e.file(name))); err != nil {
		return fmt.Errorf("replacing %s: %w", name, err)
	}
	return nil
}

// putPair replaces a certificate and its key. The key comes first, because it is not read for the previous certificate.
func (e *edges) putPair(name string, s *signer) error {
	der, err := x509.MarshalPKCS8PrivateKey(s.key)
	if err != nil {
		return fmt.Errorf("encoding a key: %w", err)
	}
	return errors.Join(e.put(name+".key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})),
		e.put(name+".pem", certificates(s)))
}

func certificates(all ...*signer) (out []byte) {
	for _, s := range all {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Raw})...)
	}
	return out
}
