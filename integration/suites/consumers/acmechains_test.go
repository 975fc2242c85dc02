//go:build integration

package consumers

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func pemOf(ders ...[]byte) (out []byte) {
	for _, der := range ders {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return out
}

// shownBy returns the chain of a port, which the caller verifies.
func shownBy(address string) (chain [][]byte, err error) {
	conn, err := tls.Dial("tcp", address, &tls.Config{
		InsecureSkipVerify:    true,
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error { chain = raw; return nil },
	})
	if err == nil {
		conn.Close()
	}
	return chain, err
}

// otherClient makes Go's ACME library pass for a client without its limit, and keeps the chain that it is sent.
type otherClient struct {
	next  http.RoundTripper
	chain [][]byte
}

func (c *otherClient) RoundTrip(req *http.Request) (*http.Response, error) {
	req = req.Clone(req.Context())
	req.Header.Set("User-Agent", "another client")
	res, err := c.next.RoundTrip(req)
	if err != nil || !strings.HasPrefix(res.Header.Get("Content-Type"), "application/pem-certificate-chain") {
		return res, err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	for block, rest := pem.Decode(body); block != nil; block, rest = pem.Decode(rest) {
		c.chain = append(c.chain, block.Bytes)
	}
	res.Body = io.NopCloser(bytes.NewReader(pemOf(c.chain[:min(1, len(c.chain))]...)))
	return res, err
}

// TestACMEChains has common verifiers judge an ACME certificate, the ACME port and the members' port after each of five
// rotations. Each must verify under the current root and the four before it, and under no other. Go's ACME library
// takes a chain that reaches only two back.
func TestACMEChains(t *testing.T) {
	harness.Slow(t)
	const rotations, short = 5, "a certificate of Go's library"
	dir, port := t.TempDir(), harness.FreeAddress(t)
	w := harness.NewWorld(t, 1, fmt.Sprintf("acme_server: {listen: '%s', url: 'https://localhost:%s'}\n",
		port, portOf(port)))
	awaitACME(w)
	rootFile := func(i int) string { return filepath.Join(dir, fmt.Sprint("root-", i)) }
	var tries []try
	for n := 0; n <= rotations; n++ {
		if n > 0 {
			w.MustAdmin("bundle", "prepare")
			w.MustAdmin("bundle", "activate", "--force")
			w.MustAdmin("bundle", "revoke", "--force")
		}
		harness.WriteFile(t, rootFile(n), []byte(w.MustAdmin("bundle", "show", "--format", "pem")))
		roots, err := certificatesIn(rootFile(n))
		if err != nil || len(roots) != 1 {
			t.Fatalf("%d roots: %v", len(roots), err)
		}
		chains := map[string][][]byte{}
		for name, address := range map[string]string{"the ACME port": port, "the members' port": w.Members[0].Address} {
			w.Eventually(name+" is under root "+hex.EncodeToString(roots[0].SubjectKeyId), func() (err error) {
				if chains[name], err = shownBy(address); err != nil || len(chains[name]) < 2 {
					return errors.Join(err, errors.New("it shows no issuer"))
				}
				issuer, err := x509.ParseCertificate(chains[name][1])
				if err != nil {
					return err
				}
				return issuer.CheckSignatureFrom(roots[0])
			})
		}
		web := &tls.Config{RootCAs: x509.NewCertPool()}
		web.RootCAs.AddCert(roots[0])
		direct := &http.Transport{TLSClientConfig: web, DisableKeepAlives: true}
		other := &otherClient{next: direct}
		orderName(w, fmt.Sprint("other-", n), harness.ClientID, "localhost", other)
		chains["a certificate"] = other.chain
		chains[short] = orderName(w, fmt.Sprint("go-", n), harness.ClientID, "localhost", direct).Certificate
		for name, chain := range chains {
			folder := filepath.Join(dir, fmt.Sprint("chain-", len(tries)))
			if err := os.Mkdir(folder, 0o700); err != nil {
				t.Fatal(err)
			}
			harness.WriteFile(t, filepath.Join(folder, "svid.pem"), pemOf(chain...))
			for i := range n + 1 {
				tries = append(tries, try{
					name:   fmt.Sprintf("%s after %d rotations, under root %d", name, n, i),
					folder: folder, bundle: rootFile(i), refuse: n-i > 4 || (name == short && n-i > 2),
				})
			}
		}
	}
	for _, v := range verifiers(t) {
		if !slices.Contains([]string{"Go", "OpenSSL", "GnuTLS", "NSS", "Java"}, v.name) {
			continue
		}
		for i, err := range v.verify(w, tries) {
			if (err != nil) != tries[i].refuse {
				t.Errorf("%s: %s: %v", v.name, tries[i].name, err)
			}
		}
	}
}
