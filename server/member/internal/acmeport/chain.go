package acmeport

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"slices"
	"strings"
)

// maxGoChain is the longest chain that golang.org/x/crypto/acme and cert-manager's copy of it download.
const maxGoChain = 5

// fitChain returns the body of a response for a client. One that would refuse a chain of many cross-certificates gets
// those of the two latest rotations. ca/cross.go explains the chain.
func fitChain(body []byte, userAgent string) []byte {
	if !bytes.HasPrefix(body, []byte("-----BEGIN CERTIFICATE-----")) ||
		!strings.Contains(userAgent, "golang.org/x/crypto/acme") && !strings.Contains(userAgent, "cert-manager") {
		return body
	}
	var chain []*pem.Block
	for block, rest := pem.Decode(body); block != nil; block, rest = pem.Decode(rest) {
		chain = append(chain, block)
	}
	// The fifth is a stop, unless the chain is an upstream's, of which nothing can be left out.
	if len(chain) <= maxGoChain || !selfIssued(chain[maxGoChain-1]) {
		return body
	}
	var out []byte
	for _, block := range slices.Delete(chain, maxGoChain-1, maxGoChain)[:maxGoChain] {
		out = append(out, pem.EncodeToMemory(block)...)
	}
	return out
}

func selfIssued(block *pem.Block) bool {
	c, err := x509.ParseCertificate(block.Bytes)
	return err == nil && bytes.Equal(c.RawIssuer, c.RawSubject)
}
